//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	corpRegistry = "corp.example"
	corpImage    = corpRegistry + "/team/app:stable"

	corpPodManifest = `{apiVersion: v1, kind: Pod, metadata: {name: app-%[1]s}, spec: {
  nodeName: %[1]s, hostNetwork: true, terminationGracePeriodSeconds: 0, automountServiceAccountToken: false,
  imagePullSecrets: [{name: login}], containers: [{name: app, image: "` + corpImage + `"}]}}
`
)

// Pods on containerd 2 get the pinned version of a private image whose registry and token service have a private
// address (P7). The second node downloads nothing from the registry (P1).
func TestChartKeepsPinOfInternalRegistry(t *testing.T) {
	systemtest.OnlyLong(t, "TestTokenRelayKeepsPins makes the same pull through CRI")
	l := lifecycle{cluster: newCluster(t, hub.Config{Users: map[string]string{hubUser.Username: hubUser.Password}})}
	corp := l.startCorpRegistry(t)

	workload := newWorkloads(t)
	pinned, newer := workload(1, 1<<20), workload(2, 1<<20)
	must(t, workload(0).AddTo(l.hub, "library/pause", "1"))
	must(t, pinned.AddTo(corp, "team/app", "stable"))

	l.addNode(t, "n2")
	l.addNode(t, "n3")
	l.publishPullonce(t)
	l.prepareInstall(t)
	l.run(t, "kubectl", "create", "secret", "generic", "upstreams", "--from-literal", "corp=farm-secret")
	l.run(t, "kubectl", "create", "secret", "docker-registry", "login", "--docker-server", corpRegistry,
		"--docker-username", hubUser.Username, "--docker-password", hubUser.Password)
	l.run(t, l.installCommand(t, `--set 'credentialsSecret=upstreams,config.upstreams.corp\.example.username=farm,`+
		`config.upstreams.corp\.example.password_file=/etc/p2pd/credentials/corp'`)...)
	l.awaitPods(t, agents, 2)

	l.changePin(t, "pin "+corpImage)
	must(t, newer.AddTo(corp, "team/app", "stable"))

	if got := l.runCorpPod(t, "n2"); !strings.HasSuffix(got, pinned.Digest.String()) {
		t.Errorf("first pod runs %s; want the pinned digest %s", got, pinned.Digest)
	}
	corp.Reset()
	if got := l.runCorpPod(t, "n3"); !strings.HasSuffix(got, pinned.Digest.String()) {
		t.Errorf("second pod runs %s; want the pinned digest %s", got, pinned.Digest)
	}
	for digest, sent := range corp.Stats().Blobs {
		if sent.Bytes > 0 {
			t.Errorf("registry sent %d bytes of %s for the second node; want 0", sent.Bytes, digest)
		}
	}
}

// startCorpRegistry starts a registry whose repository team/app is private. Call it before adding nodes.
func (c *cluster) startCorpRegistry(t *testing.T) *hub.Hub {
	t.Helper()
	host, err := c.farm.AddHost(t.Context(), "corp", netfarm.NetworkLink{})
	must(t, err)
	c.names.Store(corpRegistry, host.Addr())

	registry, err := host.StartHub(t.Context(), hub.Config{
		Users:   map[string]string{hubUser.Username: hubUser.Password, "farm": "farm-secret"},
		Private: map[string][]string{"team/app": {hubUser.Username, "farm"}},
	}, netfarm.OneName(corpRegistry))
	must(t, err)
	return registry
}

// runCorpPod starts corpImage on a node, and returns the container's image ID once it is ready.
func (c *cluster) runCorpPod(t *testing.T, node string) (id string) {
	t.Helper()
	c.apply(t, fmt.Sprintf(corpPodManifest, node))
	eventually(t, "the pod on "+node+" is ready", func(ctx context.Context) (err error) {
		id, err = c.try(ctx, "kubectl", "get", "pod", "app-"+node,
			"-o", "jsonpath={..containerStatuses[?(@.ready==true)].imageID}")
		if err == nil && id == "" {
			return errors.New("no container is ready")
		}
		return err
	})
	return strings.TrimSpace(id)
}
