package farmtest

import (
	"bytes"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// An agent may cut a response off, but cannot make it complete with wrong bytes (P12).
func TestAnAgentCannotForgeAWholeBlob(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		seed, turn := uint64(120_000), 0
		for forgery, c := range map[string]struct{ size, forgedSize int }{
			"a small blob": {1000, 1000},
			"other pieces": {2 * mib, 2 * mib},
			"more pieces":  {2 * mib, 4 * mib},
			"fewer pieces": {3 * mib, 2 * mib},
		} {
			for request, get := range wholeRequests(t) {
				seed = seed + 1000
				turn = turn + 1
				n, before := f.Nodes[turn%2], a.lies.Load()
				data, d := a.putBlob(t, f, seed, c.size)
				a.play(newScript(d, forgedBytes(c.forgedSize)))
				wantSoon(t, f, forgery+" with "+request, func() error { return get(n, data) })
				if a.lies.Load() == before {
					t.Errorf("%s, %s: the forger was not asked; the test shows nothing", forgery, request)
				}
			}
		}
	})
}

// An agent that says that it has a manifest cannot make another host send other bytes (P12).
func TestAnAgentCannotForgeAManifest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		for seed := uint64(121_000); a.lies.Load() == 0; seed++ {
			if seed == 121_100 {
				t.Fatal("the forger was not asked; the test shows nothing")
			}
			i := testfarm.PutImage(t, f, seed, testfarm.AppRepo, "latest", 3000)
			for _, n := range f.Nodes[:2] {
				r := n.Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/manifests/"+i.Digest.String(),
					testfarm.AcceptAll...)
				if r.Status != http.StatusOK || !bytes.Equal(r.Body, i.Raw) {
					t.Errorf("GET of a manifest at %s = %d, %q; want the true one", n.ID(), r.Status, r.Body)
				}
			}
		}
	})
}
