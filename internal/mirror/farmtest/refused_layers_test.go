package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

// inRefusingFarm runs test after each host of a farm with three servers was refused a private image. There are enough
// layers for each server to own one.
func inRefusingFarm(t *testing.T, test func(m mirrorFarm, layers []string)) {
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

// Docker with the containerd store tries the mirror for each layer, although the manifest was refused (P16).
func TestTheLayersOfARefusedImageCostNoRequests(t *testing.T) {
	inRefusingFarm(t, func(m mirrorFarm, layers []string) {
		before := m.Hub.Stats()
		wantForLayers(m, http.StatusUnauthorized, "", layers, m.Nodes...)
		if got := m.Hub.Stats().Challenges - before.Challenges; got != 0 {
			m.T.Errorf("the upstream refused %d requests for layers; want no request", got)
		}
		wantForLayers(m, http.StatusOK, "alice", layers, m.Agent)
		wantForLayers(m, http.StatusUnauthorized, "", layers, m.Nodes...)
	})
}

// Podman does not fall back after a mirror has served the manifest (P16).
func TestLayersArePublicAsSoonAsTheirManifestIs(t *testing.T) {
	inRefusingFarm(t, func(m mirrorFarm, layers []string) {
		wantForLayers(m, http.StatusUnauthorized, "", layers, m.Nodes...)
		m.Hub.SetPublic(testfarm.SecretRepo)
		time.Sleep(2 * time.Second) // longer than tag_ttl
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)

		m.refuse("manifests/other")
		m.Want(http.StatusUnauthorized, "", "manifests/other", m.Agent)
		wantForLayers(m, http.StatusOK, "", layers, m.Agent)
		// The other hosts have seen no public manifest.
		wantForLayers(m, http.StatusOK, "", layers, m.Nodes...)
	})
}

func TestTheRefusalOfLayersEndsAfterAMinute(t *testing.T) {
	inRefusingFarm(t, func(m mirrorFarm, layers []string) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		time.Sleep(50 * time.Second)
		m.Get(m.Agent, "", layers[0]) // must not prolong the refusal
		time.Sleep(11 * time.Second)
		wantForLayers(m, http.StatusOK, "", layers, m.Agent)
	})
}

func TestALongPullOfARefusedImageAsksForOneLayerAMinute(t *testing.T) {
	inRefusingFarm(t, func(m mirrorFarm, layers []string) {
		time.Sleep(61 * time.Second)
		wantForLayers(m, http.StatusUnauthorized, "", layers[:1], m.Agent)
		before := m.Hub.Stats()
		wantForLayers(m, http.StatusUnauthorized, "", layers[1:], m.Agent)
		if got := m.Hub.Stats().Challenges - before.Challenges; got != 0 {
			m.T.Errorf("the upstream refused %d more requests for layers; want no request", got)
		}
	})
}
