package main

import "testing"

// Settings discovered from Kubernetes are added to the configuration without overwriting the operator's settings.
func TestKubernetesSettingsMergeIntoConfig(t *testing.T) {
	cluster := clusterInfo{
		zone:       "1",
		servers:    []string{"10.0.0.1:5956"},
		resolvConf: []byte("search svc.cluster.local\nnameserver 10.96.0.10\nnameserver 10.96.0.11\n"),
	}

	for file, want := range map[string]string{
		"join: [a:1]": "cluster_dns: 10.96.0.10:53\njoin:\n    - a:1\n    - 10.0.0.1:5956\n" +
			"zone: \"1\"\n",
		"join: a:1\ncluster_dns: 10.1.1.1:53": "cluster_dns: 10.1.1.1:53\njoin:\n    - a:1\n    - 10.0.0.1:5956\n" +
			"zone: \"1\"\n",
	} {
		if got, err := cluster.addTo([]byte(file)); err != nil || string(got) != want {
			t.Errorf("adding the Kubernetes settings to config %q returned %q, %v; want %q", file, got, err, want)
		}
	}
}
