package farmtest

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// These tests cover the effects of operators' commands that the model in test/randomday cannot observe.

const latestImage = testfarm.SecretRepo + ":latest"

// Anonymous requests for a private tag always fail, so they must not discard the digest that was warmed.
func TestWarmedPrivateTagSurvivesAnonymousPull(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		manifest := m.Push("latest", "private")
		testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...)

		m.failUpstream(http.StatusServiceUnavailable)
		pinned := testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, latestImage, imageapi.Request{})
		if got := "manifests/" + pinned.Images[0].Name.Digest.String(); got != manifest {
			m.T.Errorf("pin during the outage chose %s; want %s", got, manifest)
		}
	}, testfarm.MirrorCredentials)
}

// layerCount is large enough that one request for each layer stands out.
const layerCount = 20

func (m mirrorFarm) warmManyLayers() {
	m.T.Helper()
	sizes := slices.Repeat([]int64{4096}, layerCount)
	testfarm.PutImage(m.T, m.Farm, 1, testfarm.SecretRepo, "latest", sizes...)
	testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
	time.Sleep(2 * time.Minute) // let the cached rejections expire
}

// Warming an image again asks the upstream about its layers only if the image is public and the layers are marked as
// private.
func TestWarmAgainSendsNoLayerRequests(t *testing.T) {
	for name, isPublic := range map[string]bool{"public": true, "private": false} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				if isPublic {
					m.Hub.SetPublic(testfarm.SecretRepo)
				}
				m.warmManyLayers()
				m.Hub.Reset()

				id := m.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusNotFound, Count: 1})
				testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
				if m.Hub.ClearFault(id) != nil { // the fault removes itself after one request
					m.T.Error("the upstream received an authorized request for a layer; want none")
				}
				if rejected := m.Hub.Stats().Challenges; rejected >= layerCount {
					m.T.Errorf("the upstream rejected %d requests; want fewer than %d", rejected, layerCount)
				}
			}, testfarm.MirrorCredentials)
		})
	}
}

// If the upstream does not respond, warming a cached image waits briefly for the first layer that is marked as private,
// and skips the others (P17).
func TestWarmStopsCheckingLayersDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.warmManyLayers()
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Hub.RevokeTokens()
		m.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Hang})

		start := time.Now()
		testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
		if took := time.Since(start); took < 10*time.Second || took > 20*time.Second {
			m.T.Errorf("warming took %v; want one wait of 12s", took)
		}
	}, testfarm.MirrorCredentials)
}
