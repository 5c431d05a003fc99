package farmtest

import (
	"bytes"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A compromised agent can cause a response to be aborted, but cannot make it complete with corrupt data (P12).
func TestForgedBlobIsRejected(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		seed := uint64(120_000)
		turn := 0
		for forgery, c := range map[string]struct{ size, forgedSize int }{
			"small blob":      {1000, 1000},
			"corrupt pieces":  {2 * mib, 2 * mib},
			"too many pieces": {2 * mib, 4 * mib},
			"too few pieces":  {3 * mib, 2 * mib},
		} {
			for request, get := range wholeRequests(t) {
				seed += 1000
				turn++
				n := f.Nodes[turn%2]
				before := a.responses.Load()
				data, d := a.putBlob(t, f, seed, c.size)
				a.play(newScript(d, forgedBytes(c.forgedSize)))

				retryUntilOK(t, f, forgery+" with "+request, func() error { return get(n, data) })
				if a.responses.Load() == before {
					t.Errorf("forgery %s, GET with %s: malicious peer served no requests; want at least one",
						forgery, request)
				}
			}
		}
	})
}

// A compromised agent that claims to have a manifest cannot make another host serve forged content (P12).
func TestForgedManifestIsRejected(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		for seed := uint64(121_000); a.responses.Load() == 0; seed++ {
			if seed == 121_100 {
				t.Fatal("malicious peer served no requests while 100 manifests were pulled; want at least one")
			}

			i := testfarm.PutImage(t, f, seed, testfarm.AppRepo, "latest", 3000)
			for _, n := range f.Nodes[:2] {
				r := n.Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/manifests/"+i.Digest.String(),
					testfarm.AcceptAll...)
				if r.Status != http.StatusOK || !bytes.Equal(r.Body, i.Raw) {
					t.Errorf("GET manifest on %s = %d, %q; want 200 and the original", n.ID(), r.Status, r.Body)
				}
			}
		}
	})
}
