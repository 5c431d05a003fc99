//go:build system

package kube_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// The chart leaves a registry with a working mirror alone until the operator sets its url (P16). Restarts and
// upgrades must keep the node where it is already in place, although it cannot answer while setup runs.
func TestChartKeepsExistingMirror(t *testing.T) {
	systemtest.OnlyLong(t, "TestPodKeepsMirrorThatIsDownAtRestart covers the same decisions")
	l := lifecycle{cluster: newCluster(t, hub.Config{Users: map[string]string{hubUser.Username: hubUser.Password}})}
	at, err := l.farm.AddHost(t.Context(), "corp", netfarm.NetworkLink{})
	must(t, err)
	mirror, err := at.StartHub(t.Context(), hub.Config{AuthOff: true, NoRedirect: true}, netfarm.OneName(corpRegistry))
	must(t, err)
	l.names.Store(corpRegistry, at.Addr())

	workload := newWorkloads(t)
	approved, other := workload(1, 1<<20), workload(2, 1<<20)
	must(t, workload(0).AddTo(l.hub, "library/pause", "1"))
	must(t, approved.AddTo(mirror, "team/app", "1"))
	must(t, other.AddTo(l.hub, "team/app", "1"))

	const existing = "[host.\"https://" + corpRegistry + "\"]\n  capabilities = [\"pull\", \"resolve\"]\n"
	dir := l.prepareNode(t, "n2").Dir()
	const nodeFirst = "[host.\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n" + existing
	const upgraded = "/etc/containerd/certs.d/ghcr.io/hosts.toml"
	writeFiles(t, dir, map[string]string{
		"etc/containerd/certs.d/docker.io/hosts.toml": existing,
		// An earlier release has already put the node in front of the mirror for ghcr.io.
		upgraded[1:]: nodeFirst,
		"etc/containerd/certs.d/pullonce-undo.json": fmt.Sprintf(
			`{"mirrors": ["127.0.0.1:5000"], "originals": {%q: {"text": %q, "exists": true}}}`, upgraded, existing),
	})
	l.boot(t, "n2")
	l.publishPullonce(t)
	l.prepareInstall(t)

	// upgrade changes the release so that the agent restarts, and returns Docker Hub's file and the setup's log.
	upgrade := func(flags string) (file, log string) {
		t.Helper()
		l.run(t, l.installCommand(t, flags)...)
		agent := l.awaitPods(t, agents, 1)[0].Metadata.Name
		if raw, err := os.ReadFile(dir + upgraded); err != nil || string(raw) != nodeFirst {
			t.Errorf("with the flags %q, %s = %q, %v; want the node to stay first", flags, upgraded, raw, err)
		}

		raw, err := os.ReadFile(filepath.Join(dir, "etc/containerd/certs.d/docker.io/hosts.toml"))
		must(t, err)
		return string(raw), l.run(t, "kubectl", "logs", agent, "-c", "setup")
	}

	for _, flags := range []string{"", "--set config.log.level=debug"} {
		if file, log := upgrade(flags); file != existing || !strings.Contains(log, "existing mirror") {
			t.Fatalf("with the flags %q, hosts.toml = %q and the log is %q; want the file unchanged, and a warning",
				flags, file, log)
		}
	}
	l.apply(t, `{apiVersion: v1, kind: Pod, metadata: {name: app, labels: {app: "1"}}, spec: {hostNetwork: true,
  terminationGracePeriodSeconds: 0, automountServiceAccountToken: false,
  containers: [{name: a, image: "team/app:1"}]}}`)
	l.awaitPods(t, "app=1", 1)
	id := l.run(t, "kubectl", "get", "pod", "app", "-o", "jsonpath={.status.containerStatuses[0].imageID}")
	if !strings.HasSuffix(id, approved.Digest.String()) {
		t.Errorf("pod runs %s; want %s from the existing mirror", id, approved.Digest)
	}

	if file, _ := upgrade(`--set 'config.upstreams.docker\.io.url=https://registry-1.docker.io'`); file != nodeFirst {
		t.Errorf("hosts.toml with a url for docker.io = %q; want the node first", file)
	}
}
