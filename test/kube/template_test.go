//go:build system

package kube_test

import (
	"os"
	"path/filepath"
	"testing"
)

func TestChartRendersCleanupHooksUnlessDisabled(t *testing.T) {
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
				t.Errorf("with Helm values %q, cleanup hook %s is rendered: got %v; want %v",
					values, name, rendered[name], want)
			}
		}
	}
}

func TestChartStartupTaintWithNullTolerations(t *testing.T) {
	objects := render(t, "release", chart, "--set",
		"servers.allowAnyNode=true,startupTaint.enabled=true,agents.tolerations=null,servers.tolerations=null")

	want := toleration{Key: startupTaint, Operator: "Exists"}
	for _, name := range []string{"DaemonSet/release-pullonce-agent", "StatefulSet/release-pullonce-server"} {
		if got := find(t, objects, name).Spec.Template.Spec.Tolerations; len(got) != 1 || got[0] != want {
			t.Errorf("%s: tolerations = %+v; want only %+v", name, got, want)
		}
	}
}

// deployWithKubectl installs, upgrades and removes the rendered chart with kubectl instead of Helm. It checks that the
// upgrade preserves the agents' caches and that the cleanup restores containerd's configuration.
func (l lifecycle) deployWithKubectl(t *testing.T) {
	// Override hostPath, because earlier steps have left server data in the default directory.
	deploy := func(tag string) {
		l.runFromGuide(t, ">pullonce.yaml",
			"--set", "hostPath=/var/lib/rendered,agents.maxUnavailable=100%,image.tag="+tag,
			"--set", ignoreFullDisk)
		l.runFromGuide(t, "delete job")
		l.runFromGuide(t, "apply -f pullonce.yaml")
		l.awaitRollout(t, "daemonset/pullonce-agent")
	}
	node := l.nodes[l.liveNodes()[0]].Dir()

	deploy("")
	cache := filepath.Join(node, "lib/rendered/agent")
	writeFiles(t, cache, map[string]string{"marker": ""})

	deploy("next")
	if _, err := os.Stat(filepath.Join(cache, "marker")); err != nil {
		t.Errorf("file in the cache directory is missing after an agent restart: %v; want it preserved", err)
	}

	l.runFromGuide(t, "delete -f pullonce.yaml", "--cascade=foreground")
	l.runManualCleanup(t)
	text, err := os.ReadFile(node + "/etc/containerd/certs.d/docker.io/hosts.toml")
	if string(text) != originalHostsTOML {
		t.Errorf("hosts.toml after the cleanup = %q, %v; want %q", text, err, originalHostsTOML)
	}
}

func (l lifecycle) runManualCleanup(t *testing.T) {
	t.Helper()
	l.runFromGuide(t, "templates/clean.yaml")
	l.runFromGuide(t, "rollout status", "--timeout", waitLimit.String())
	l.runFromGuide(t, "delete daemonset", "--cascade=foreground")
}
