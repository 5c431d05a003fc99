package farmtest

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// pullSkipping pulls r through every node with an engine that already has the given layers. It waits for the nodes'
// background lookups to finish.
func pullSkipping(t *testing.T, f *testfarm.Farm, r release, layers ...[]byte) {
	t.Helper()
	for _, n := range f.Nodes {
		engine := layerStore{}
		for _, layer := range layers {
			engine[testfarm.Sum256(layer)] = true
		}
		testfarm.NoError(t, engine.pull(t.Context(), n, r))
		time.Sleep(5 * time.Second)
	}
}

// The farm can serve a whole image during an outage, even if engines skipped one of its layers because they already had
// it from another repository. Nodes look up such layers in the background (P15).
func TestSkippedLayerServedDuringOutage(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	base := testfarm.RandomBytes(1, 1<<20)
	top := testfarm.RandomBytes(2, kB)
	for name, c := range map[string]struct {
		repo   string
		layers [][]byte
	}{
		"public":                  {"team/b", [][]byte{base, top}},
		"shared":                  {testfarm.SecretRepo, [][]byte{base, top}},
		"only the config differs": {"team/b", [][]byte{base}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1},
					testfarm.MirrorCredentials, func(c *node.Config) { share(t, c, testfarm.SecretRepo) }).Farm
				pullAll(t, putRelease(t, f, "team/a", base), f.Nodes...)

				f.Hub.Reset()
				b := putRelease(t, f, c.repo, c.layers...)
				pullSkipping(t, f, b, base)
				if got := f.Hub.Stats().Blobs[testfarm.Sum256(base).String()]; got != (hub.BlobStats{Heads: 1}) {
					t.Errorf("upstream requests for the skipped layer = %+v; want exactly one HEAD", got)
				}

				f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
				pullAll(t, b, f.Nodes...)
			})
		})
	}
}

// Nodes look up the layers that an engine did not request in the background. If one lookup fails, they abandon the
// rest, and later pulls still succeed (P17).
func TestSkippedLayerLookupFailureIsHarmless(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, status := range []int{401, 403, 404, 429, 503} {
		t.Run(strconv.Itoa(status), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				longTagTTL := testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.TagTTL = time.Minute })
				f := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 3}, longTagTTL).Farm
				first, second := []byte("first"), []byte("second")
				r := putRelease(t, f, "team/app", first, second, []byte("top"))

				f.Hub.MustFault(hub.Fault{Ref: testfarm.Sum256(first).String(), Do: hub.Status, Status: status})
				pullSkipping(t, f, r, first, second)

				stats := f.Hub.Stats()
				if stats.Faulted == 0 || stats.Faulted > 5 { // allow one HEAD, three retries and one GET
					t.Errorf("%d upstream requests failed; want 1 to 5 (a single lookup)", stats.Faulted)
				}
				if got := stats.Blobs[testfarm.Sum256(second).String()]; got != (hub.BlobStats{}) {
					t.Errorf("requests for the next layer = %+v; want none", got)
				}

				testfarm.NoError(t, f.Hub.ClearFault(""))
				pullAll(t, r, f.Nodes...)
			})
		})
	}
}

// If an engine skips a small layer that it has from another shared repository, the farm downloads the layer once to
// verify that both repositories contain it. The whole image is then available during an outage (P15).
func TestSkippedLayerVerifiedAcrossSharedRepos(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{
			Servers: 1,
			Agents:  1,
			Hub: hub.Config{
				Users:   map[string]string{testfarm.FarmUser: "f-pass"},
				Private: map[string][]string{"team/a": {testfarm.FarmUser}, "team/b": {testfarm.FarmUser}},
			},
			Change: func(_ int, c *node.Config) {
				testfarm.MirrorCredentials(c)
				share(t, c, "team/*")
			},
		})

		base := testfarm.RandomBytes(1, 2*kB)
		pullAll(t, putRelease(t, f, "team/a", base), f.Nodes...)

		f.Hub.Reset()
		b := putRelease(t, f, "team/b", base, []byte("top"))
		pullSkipping(t, f, b, base)
		if got := testfarm.UpstreamBytes(f, testfarm.Sum256(base)); got != 2*kB {
			t.Errorf("upstream sent %d bytes of the skipped layer; want 2000 (one verification download)", got)
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		pullAll(t, b, f.Nodes...)
	})
}

// Listing a private layer in a public image, and pulling that image without the layer, must not expose it (P6). Only a
// successful download proves that the public repository contains the layer.
func TestSkippedLayerStaysPrivateUnlessVerified(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"HEAD succeeds but GET fails": {Method: http.MethodGet, Do: hub.Status, Status: http.StatusNotFound},
		"corrupt data":                {Method: http.MethodGet, Do: hub.FlipAt},
		"unknown size":                {Do: hub.NoLength},
		"too large to verify":         {Method: http.MethodHead, Do: hub.WrongHeader, At: mib},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				secret, next := []byte("secret"), []byte("next")
				m.Want(http.StatusOK, "alice", m.PushBlob(string(secret)), m.Agent)
				pullAll(m.T, putRelease(m.T, m.Farm, "team/a", next), m.Agent)

				fault.Kind = hub.Blob
				fault.Ref = testfarm.Sum256(secret).String()
				m.Hub.MustFault(fault)
				pullSkipping(m.T, m.Farm, putRelease(m.T, m.Farm, "team/b", secret, next, []byte("top")), secret, next)

				m.failUpstream(http.StatusServiceUnavailable)
				if m.Agent.Pull(m.T.Context(), "team/b", testfarm.Sum256(secret)) == nil {
					m.T.Error("pull of the unverified private layer through team/b succeeded; want an error")
				}
				testfarm.PullAt(m.T, "team/b", testfarm.Sum256(next), m.Agent)
			})
		})
	}
}

// Nodes must not look up the layers of an image whose config a client only inspected, even if the client then pulls
// another image with the same base layer.
func TestInspectingImageTriggersNoLayerLookups(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		base := []byte("base")
		top := []byte("top")
		pullSkipping(m.T, m.Farm, putRelease(m.T, m.Farm, "team/app", base, top), base, top) // reads only the config
		pullSkipping(m.T, m.Farm, putRelease(m.T, m.Farm, "team/app", base))
		if got := m.Hub.Stats().Blobs[testfarm.Sum256(top).String()]; got != (hub.BlobStats{}) {
			m.T.Errorf("requests for a layer of the inspected image = %+v; want none", got)
		}
	})
}
