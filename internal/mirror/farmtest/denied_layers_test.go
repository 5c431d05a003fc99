package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// withDeniedImage runs test in a three-server farm in which every node has been denied anonymous access to a private
// image. There are enough layers for each server to own one.
func withDeniedImage(t *testing.T, test func(m mirrorFarm, layers []string)) {
	t.Helper()
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1})
		var layers []string
		for i := range 12 {
			layers = append(layers, m.PushBlob(fmt.Sprint("layer ", i)))
		}

		m.Push("latest", "private")
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...)
		test(m, layers)
	})
}

func wantForLayers(m mirrorFarm, status int, user string, layers []string, nodes ...*testfarm.Node) {
	m.T.Helper()
	for _, layer := range layers {
		m.Want(status, user, layer, nodes...)
	}
}

// After the upstream denies access to a manifest, nodes reject anonymous layer requests without asking it again (P16).
// Docker's containerd image store requests every layer from the mirror, even if the manifest request failed.
func TestCachedDenialAvoidsUpstreamLayerRequests(t *testing.T) {
	withDeniedImage(t, func(m mirrorFarm, layers []string) {
		before := m.Hub.Stats()
		wantForLayers(m, http.StatusUnauthorized, "", layers, m.Nodes...)
		if got := m.Hub.Stats().Challenges - before.Challenges; got != 0 {
			m.T.Errorf("upstream received %d unauthorized layer requests; want 0", got)
		}

		wantForLayers(m, http.StatusOK, "alice", layers, m.Agent)
		wantForLayers(m, http.StatusUnauthorized, "", layers, m.Nodes...)
	})
}

// Layers must become public as soon as their manifest does, because Podman does not fall back to the upstream after a
// mirror has served the manifest (P16).
func TestCachedDenialClearedWhenImageBecomesPublic(t *testing.T) {
	withDeniedImage(t, func(m mirrorFarm, layers []string) {
		wantForLayers(m, http.StatusUnauthorized, "", layers, m.Nodes...)
		m.Hub.SetPublic(testfarm.SecretRepo)
		time.Sleep(2 * time.Second) // wait for tag_ttl to expire
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)

		m.deny("manifests/other")
		m.Want(http.StatusUnauthorized, "", "manifests/other", m.Agent)
		wantForLayers(m, http.StatusOK, "", layers, m.Agent)

		// The layers must also be readable on nodes that have not served the public manifest.
		wantForLayers(m, http.StatusOK, "", layers, m.Nodes...)
	})
}

func TestCachedDenialExpiresAfterOneMinute(t *testing.T) {
	withDeniedImage(t, func(m mirrorFarm, layers []string) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		time.Sleep(50 * time.Second)
		m.Get(m.Agent, "", layers[0]) // this request must not extend the cached denial
		time.Sleep(11 * time.Second)
		wantForLayers(m, http.StatusOK, "", layers, m.Agent)
	})
}

// Nodes remember for one minute that the upstream denied access to a repository. After that, a single rejected layer
// request renews the cached denial for all of the repository's layers.
func TestCachedDenialRenewedByOneLayerRequest(t *testing.T) {
	withDeniedImage(t, func(m mirrorFarm, layers []string) {
		time.Sleep(61 * time.Second)
		wantForLayers(m, http.StatusUnauthorized, "", layers[:1], m.Agent)

		before := m.Hub.Stats()
		wantForLayers(m, http.StatusUnauthorized, "", layers[1:], m.Agent)
		if got := m.Hub.Stats().Challenges - before.Challenges; got != 0 {
			m.T.Errorf("upstream received %d more unauthorized layer requests; want 0", got)
		}
	})
}

// A denied tag does not show that the repository is private, so public images can still be pulled by digest (P16).
func TestCachedDenialAllowsPublicPullByDigest(t *testing.T) {
	t.Parallel()
	for _, status := range []int{http.StatusUnauthorized, http.StatusForbidden} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.Hub.SetPublic(testfarm.SecretRepo)
				manifest := m.Push("latest", "public")
				layer := m.PushBlob("layer")
				m.Hub.MustFault(hub.Fault{Ref: "other", Do: hub.Status, Status: status})
				m.wantAnonymousError("manifests/other", m.Agent)

				m.Want(http.StatusOK, "", manifest, m.Agent)
				m.Want(http.StatusOK, "", layer, m.Agent)
			})
		})
	}
}
