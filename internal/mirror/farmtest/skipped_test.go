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

// pullSkipping pulls r at all nodes, with engines that already have the given layers. It returns when the lookups in
// the background have ended.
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

// P15.
func TestALayerThatTheEngineSkippedIsServedInAnOutage(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	base, top := testfarm.RandomBytes(1, 1<<20), testfarm.RandomBytes(2, kB)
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
					t.Errorf("requests for the skipped layer = %+v; want one HEAD for the farm", got)
				}
				f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
				pullAll(t, b, f.Nodes...)
			})
		})
	}
}

// P17.
func TestAFailedLookupOfASkippedLayerHasNoConsequences(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, status := range []int{401, 403, 404, 429, 503} {
		t.Run(strconv.Itoa(status), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				longMemory := testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.TagTTL = time.Minute })
				f := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 3}, longMemory).Farm
				first, second := []byte("first"), []byte("second")
				r := putRelease(t, f, "team/app", first, second, []byte("top"))
				f.Hub.MustFault(hub.Fault{Ref: testfarm.Sum256(first).String(), Do: hub.Status, Status: status})
				pullSkipping(t, f, r, first, second)

				stats := f.Hub.Stats()
				if stats.Faulted == 0 || stats.Faulted > 5 { // one HEAD, the three retries of every request, and GET
					t.Errorf("%d requests have failed; want those of one lookup", stats.Faulted)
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

// P15.
func TestASmallSkippedLayerOfTwoSharedRepositoriesIsServedInAnOutage(t *testing.T) {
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
			t.Errorf("the upstream sent %d bytes of the skipped layer; want 2000, for one proof", got)
		}
		f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		pullAll(t, b, f.Nodes...)
	})
}

// P6.
func TestASkippedLayerWithoutItsProofIsNotLinked(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"confirmed but not sent": {Method: http.MethodGet, Do: hub.Status, Status: http.StatusNotFound},
		"wrong bytes":            {Method: http.MethodGet, Do: hub.FlipAt},
		"unknown size":           {Do: hub.NoLength},
		"too large for a proof":  {Method: http.MethodHead, Do: hub.WrongHeader, At: mib},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				secret, next := []byte("secret"), []byte("next")
				m.Want(http.StatusOK, "alice", m.PushBlob(string(secret)), m.Agent)
				pullAll(m.T, putRelease(m.T, m.Farm, "team/a", next), m.Agent)
				fault.Kind, fault.Ref = hub.Blob, testfarm.Sum256(secret).String()
				m.Hub.MustFault(fault)
				pullSkipping(m.T, m.Farm, putRelease(m.T, m.Farm, "team/b", secret, next, []byte("top")), secret, next)
				m.fail(http.StatusServiceUnavailable)
				if m.Agent.Pull(m.T.Context(), "team/b", testfarm.Sum256(secret)) == nil {
					m.T.Error("a private layer is readable through a repository that has not proven it")
				}
				testfarm.PullAt(m.T, "team/b", testfarm.Sum256(next), m.Agent)
			})
		})
	}
}

func TestThePullOfABaseLayerLooksUpNoLayerOfAnInspectedImage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		base, top := []byte("base"), []byte("top")
		pullSkipping(m.T, m.Farm, putRelease(m.T, m.Farm, "team/app", base, top), base, top) // reads only the config
		pullSkipping(m.T, m.Farm, putRelease(m.T, m.Farm, "team/app", base))
		if got := m.Hub.Stats().Blobs[testfarm.Sum256(top).String()]; got != (hub.BlobStats{}) {
			m.T.Errorf("requests for a layer of the inspected image = %+v; want none", got)
		}
	})
}
