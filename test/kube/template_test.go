//go:build system

package kube_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCleanupValueControlsBothHooks(t *testing.T) {
	for values, want := range map[string]bool{
		"":                      true,
		"cleanup=null":          true,
		"cleanup.enabled=false": false,
	} {
		rendered := map[string]bool{}
		for _, o := range renderAllValues(t, values) {
			rendered[o.Metadata.Name] = true
		}

		for _, name := range []string{"release-pullonce-clean", "release-pullonce-clean-wait"} {
			if rendered[name] != want {
				t.Errorf("with %q, %s is rendered = %v; want %v", values, name, rendered[name], want)
			}
		}
	}
}

func TestStartupTaintAllowsNullTolerations(t *testing.T) {
	out, err := helm(t, "template", chart, "--set",
		"servers.allowAnyNode=true,startupTaint.enabled=true,agents.tolerations=null,servers.tolerations=null")

	want := `tolerations: [{"key":"` + startupTaint + `","operator":"Exists"}]`
	if err != nil || !strings.Contains(out, want) {
		t.Errorf("helm template = %.300q, %v; want %s", out, err, want)
	}
}

// deployWithKubectl applies the rendered chart, restarts the agents with a second deployment, and removes the chart.
func (l life) deployWithKubectl(t *testing.T) {
	// Use another directory, because earlier steps have left server data in the default one.
	deploy := func(tag string) {
		l.follow(t, ">pullonce.yaml", "--set", "hostPath=/var/lib/rendered,agents.maxUnavailable=100%,image.tag="+tag,
			"--set", ignoreFullDisk)
		l.follow(t, "delete job")
		l.follow(t, "apply -f pullonce.yaml")
		l.awaitRollout(t, "daemonset/pullonce-agent")
	}
	node := l.nodes[l.live()[0]].Dir()

	deploy("")
	cache := filepath.Join(node, "lib/rendered/agent")
	writeFiles(t, cache, map[string]string{"marker": ""})

	deploy("next")
	if _, err := os.Stat(filepath.Join(cache, "marker")); err != nil {
		t.Errorf("stat after an agent restart = %v; want the cache to be preserved", err)
	}

	l.follow(t, "delete -f pullonce.yaml", "--cascade=foreground")
	l.runManualCleanup(t)
	text, err := os.ReadFile(node + "/etc/containerd/certs.d/docker.io/hosts.toml")
	if string(text) != ownHostsFile {
		t.Errorf("hosts.toml after the cleanup = %q, %v; want %q", text, err, ownHostsFile)
	}
}

func (l life) runManualCleanup(t *testing.T) {
	t.Helper()
	l.follow(t, "templates/clean.yaml")
	l.follow(t, "rollout status", "--timeout", waitLimit.String())
	l.follow(t, "delete daemonset", "--cascade=foreground")
}
