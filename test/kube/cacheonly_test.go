//go:build system

package kube_test

import (
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/systemtest"
)

// This test follows the cache-only setup in docs/kubernetes.md. The only server moves to a node without data and then
// back to a node with outdated data, and the farm must recover from both moves without help.
func TestCacheOnlyServerSurvivesDrains(t *testing.T) {
	systemtest.OnlyLong(t, "TestChartLifecycle installs the chart with one server")
	l := lifecycle{cluster: newCluster(t, hub.Config{Users: map[string]string{hubUser.Username: hubUser.Password}})}
	must(t, newWorkloads(t)(0).AddTo(l.hub, "library/pause", "1"))
	l.serveInClusterRegistry(t)
	l.addNode(t, "n1")
	l.addNode(t, "n2")
	l.publishPullonce(t)

	l.prepareInstall(t)
	l.run(t, l.installCommand(t, "")...)
	l.runFromGuide(t, "label node n1 n2 node-restriction")
	l.runFromGuide(t, "--wait --set servers.replicas=1 ")
	l.awaitRollout(t, "statefulset/pullonce-server")

	for range 2 {
		node := l.awaitPods(t, servers, 1)[0].Spec.NodeName
		l.run(t, "kubectl", "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout",
			waitLimit.String())
		l.awaitPods(t, servers, 1)
		l.run(t, "kubectl", "uncordon", node)

		l.awaitOutput(t, guideCommand(t, "p2pctl status"), "All is well")
		l.awaitOutput(t, guideCommand(t, "p2pctl doctor")+" --image docker.io/library/pause:1", "√ test pull")
	}
}
