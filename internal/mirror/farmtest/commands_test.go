package farmtest

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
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

// Warming an image again asks the upstream about its layers only if the image is public and the layers are marked as
// private.
func TestWarmAgainSendsNoLayerRequests(t *testing.T) {
	for name, isPublic := range map[string]bool{"public": true, "private": false} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				if isPublic {
					m.Hub.SetPublic(testfarm.SecretRepo)
				}
				testfarm.PutImage(m.T, m.Farm, 1, testfarm.SecretRepo, "latest", 4096, 8192)
				testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
				time.Sleep(2 * time.Minute) // let the cached rejections expire

				id := m.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusNotFound, Count: 1})
				testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
				if m.Hub.ClearFault(id) != nil { // the fault removes itself after one request
					m.T.Error("the upstream received a request for a layer; want none")
				}
			}, testfarm.MirrorCredentials)
		})
	}
}

// During an outage, warming an image does not ask the upstream about each of its private layers in turn (P17).
func TestWarmStopsCheckingLayersDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		const layers = 20
		sizes := slices.Repeat([]int64{4096}, layers)
		image := testfarm.PutImage(m.T, m.Farm, 1, testfarm.SecretRepo, "latest", sizes...)
		testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Hub.RevokeTokens()
		time.Sleep(2 * time.Minute) // let the cached rejections expire

		id := m.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusBadGateway, Count: layers})
		testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
		m.Want(http.StatusOK, "", "manifests/"+image.Digest.String(), m.Agent)
		if m.Hub.ClearFault(id) != nil {
			m.T.Errorf("the upstream received at least %d requests for layers; want fewer", layers)
		}
	}, testfarm.MirrorCredentials)
}

// The servers protect an image that a container is running, but that does not keep its layers public after the image
// itself is removed (P6).
func TestRemoveRevokesLayersOfRunningImage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		image := testfarm.PutImage(m.T, m.Farm, 1, testfarm.SecretRepo, "latest", 4096)
		name, err := oci.ParseImage(oci.DockerHub + "/" + testfarm.SecretRepo + "@" + image.Digest.String())
		testfarm.NoError(m.T, err)
		testfarm.AttachP2pengine(m.T, m.Farm, m.Agent).Change(func(r *p2pengineapi.Report) { r.Running[name] = 1 })
		testfarm.AwaitBlobs(m.Farm, m.Server, image)

		m.restrict("alice")
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Remove, name.String(), imageapi.Request{})
		m.Want(http.StatusUnauthorized, "", "blobs/"+image.Layers[0].Digest.String(), m.Nodes...)
	})
}
