//go:build system

package kube_test

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/systemtest"
)

// This test follows the guides' Helm commands in situations that depend only on the state of the release. The cluster
// has no nodes, so hook pods never start, as if their image name were wrong.
func TestGuideHelmCommandsHandleUnusualReleases(t *testing.T) {
	systemtest.OnlyLong(t, "TestChartLifecycle covers the usual installation and removal")
	c := newCluster(t, hub.Config{})
	install := []string{"--no-hooks", "--wait=hookOnly", "--set", "agents.tolerations=null"}
	c.runFromGuide(t, "helm upgrade --install", install...)

	t.Run("rotate tokens with null value", func(t *testing.T) {
		c.runFromGuide(t, newTokensCommand, "--no-hooks")

		got := c.run(t, "kubectl", "get", "daemonset/pullonce-agent", "-o", "jsonpath={..tolerations}")
		if strings.Contains(got, "Exists") {
			t.Errorf("agent tolerations after the rotation = %s; want none", got)
		}
	})

	t.Run("install after interrupted uninstall", func(t *testing.T) {
		c.run(t, "sh", "-ec", guideCommand(t, "helm uninstall")+` &
kubectl wait --for=create job/pullonce-clean-wait --timeout `+waitLimit.String()+`
kill $!
wait`)

		page := docpage.Read(t, "../../docs/troubleshooting.md")
		c.run(t, "sh", "-ec", page.Take("daemonset/pullonce-clean"))
		if out := c.run(t, "kubectl", "get", "daemonsets,jobs", "-o", "name"); strings.Contains(out, "clean") {
			t.Errorf("objects after the remedy = %q; want no cleanup DaemonSet or Job", out)
		}

		if out := c.run(t, "sh", "-ec", page.Take("helm status")); !strings.Contains(out, "STATUS: uninstalling") {
			t.Errorf("helm status printed %q; want the status uninstalling", out)
		}
		c.run(t, "sh", "-ec", page.Take("--no-hooks"))
		c.runFromGuide(t, "helm upgrade --install", install...)
	})
}
