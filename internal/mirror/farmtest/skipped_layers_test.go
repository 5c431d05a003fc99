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

// An engine skips a layer that it already has from another repository. The farm looks that layer up in the background,
// so that it can serve the whole image during an outage (P15).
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

// If the lookup of a skipped layer fails, the farm stops its background lookups, and later pulls still succeed (P17).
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

// A small skipped layer that was cached from another shared repository is verified with one download, and is then
// available during an outage (P15).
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

// A skipped private layer must not become readable through another repository unless a download verifies that the
// repository contains it (P6).
func TestSkippedLayerRequiresVerification(t *testing.T) {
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

// A client inspects one image and then pulls another with the same base layer. The inspected image's other layers must
// not be treated as skipped.
func TestSkippedLayerLookupIgnoresInspectedImage(t *testing.T) {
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
