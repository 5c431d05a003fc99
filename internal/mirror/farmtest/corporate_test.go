package farmtest

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A proxy denies access to the CDN. The error response and the status warning must include the CDN's host name,
// regardless of which node owns the blob.
func TestBlockedCDNIsReported(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const want = "storage server cdn.docker.test:8443 cannot be reached"

		f := testfarm.New(t, hub.Config{})
		proxy := f.Serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) })
		useProxy := testfarm.ChangeUpstream(func(u *mirror.Upstream) {
			u.Client.Proxy = proxy
			u.Client.NoProxy = []string{".docker.io"}
		})
		f.Start(testfarm.Options{
			Servers: 1,
			Agents:  2,
			Change:  func(_ int, c *node.Config) { useProxy(c) },
		})

		for i, owner := range f.Nodes {
			d := testfarm.PutOwnedBy(t, f, owner, uint64(i+1), kB)

			got := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/blobs/"+d.String())
			if got.Status != http.StatusServiceUnavailable || !strings.Contains(string(got.Body), want) {
				t.Errorf("GET of a blob owned by %s = %d %s; want 503 with %q",
					owner.Name(), got.Status, got.Body, want)
			}
		}

		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, want+": Forbidden") {
			t.Errorf("warnings = %s; want %q and the proxy's response", got, want)
		}
	})
}

// If the upstream's token service responds with redirects instead of tokens, cached tags remain available (P15) and the
// status reports the redirect.
func TestTokenServiceRedirectIsReported(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const want = "the token service redirected the request to registry-1.docker.io"

		m := startMirrorFarm(t, testfarm.Options{Servers: 1})
		cached := m.publish(m.Server)

		m.Hub.MustFault(hub.Fault{Kind: hub.Token, Do: hub.Nowhere})
		m.Hub.RevokeTokens()
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(cached, "", m.Server)
		m.Want(http.StatusServiceUnavailable, "", "manifests/new", m.Server)

		if got := testfarm.WarningsOf(t, m.Farm, adminapi.WarnUpstream); !strings.Contains(got, want) {
			t.Errorf("warnings = %s; want %q", got, want)
		}
	})
}
