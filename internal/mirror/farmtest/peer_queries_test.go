package farmtest

import (
	"net/http"
	"path"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// withAttackedServer starts one server with upstream credentials, and passes an attacker's connection to it to test.
func withAttackedServer(t *testing.T, cfg hub.Config, test func(m mirrorFarm, server *attacker.Target)) {
	t.Helper()
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Hub: cfg}, testfarm.MirrorCredentials)
		test(m, m.Server.DialAs(m.Attacker()))
	})
}

// A server must not use the farm's credentials, or those of its own clients, to read private content for another
// node (P6, P12).
func TestPeerQueryCannotUseServerCredentials(t *testing.T) {
	withAttackedServer(t, hub.Config{}, func(m mirrorFarm, server *attacker.Target) {
		m.wantLatest(m.Push("latest", ""), "alice", m.Server)

		for _, object := range []string{
			m.Push("other", "other"), "manifests/other", m.PushBlob("secret"),
			tagList,
		} {
			for _, token := range []string{"", "forged"} {
				if r := m.query(server, object, &trackerpb.DocumentRequest{Token: token}); r.GetError() == nil {
					m.T.Errorf("query for %s with token %q = %v; want an error", object, token, r)
				}
			}
			m.wantPrivateReply(server, object, m.token("alice"))
		}
	})
}

// Content that a server reads with a peer's token must stay private, even if the repository used to be public and the
// upstream is rate limiting anonymous requests (P6, P12).
func TestPeerQueryKeepsContentPrivate(t *testing.T) {
	t.Parallel()
	for name, hide := range map[string]bool{"denied": false, "hidden": true} {
		t.Run(name, func(t *testing.T) {
			withAttackedServer(t, hub.Config{Hide: hide}, func(m mirrorFarm, server *attacker.Target) {
				m.publish(m.Server)
				m.restrict("alice")

				secrets := []string{"manifests/next", m.Push("next", "secret"), m.PushBlob("secret")}
				for _, object := range secrets {
					m.rateLimitOnce(object)
					m.wantPrivateReply(server, object, m.token("alice"))
				}

				for range 2 { // in the second round, all upstream requests are rate limited
					for _, object := range secrets {
						m.wantAnonymousError(object, m.Server)
					}
					m.failUpstream(http.StatusTooManyRequests)
					time.Sleep(testfarm.MirrorTagTTL)
				}
			})
		})
	}
}

// Concurrent queries for one manifest cause a single download, even if they carry different tokens (P1).
func TestPeerQueriesShareManifestDownload(t *testing.T) {
	withAttackedServer(t, hub.Config{}, func(m mirrorFarm, server *attacker.Target) {
		wanted := m.Push("latest", "")
		m.restrict("alice", "bob", testfarm.FarmUser)
		m.Hub.MustFault(hub.Fault{
			Kind:   hub.Manifest,
			Method: http.MethodGet,
			Do:     hub.Delay,
			Wait:   500 * time.Millisecond,
		})

		var queries sync.WaitGroup
		for _, token := range []string{m.token("alice"), m.token("bob"), m.token(testfarm.FarmUser)} {
			queries.Go(func() { m.wantPrivateReply(server, wanted, token) })
		}
		queries.Wait()

		if got := m.Hub.Stats().ManifestGets; got != 1 {
			m.T.Errorf("3 concurrent queries caused %d manifest downloads; want 1", got)
		}
	})
}

// An agent must not be able to erase a server's cached tag by querying it with an invalid token (P12). Some upstreams
// respond to such a token with 404, which looks as if the tag had been deleted.
func TestPeerQueryCannotEraseCachedTag(t *testing.T) {
	withAttackedServer(t, hub.Config{Hide: true}, func(m mirrorFarm, server *attacker.Target) {
		served := m.Push("latest", "served")
		m.wantLatest(served, "alice", m.Server)
		m.Push("latest", "moved")
		time.Sleep(testfarm.MirrorTagTTL)

		for _, accept := range [][]string{nil, {oci.MediaTypeOCIManifest}} {
			for _, q := range []*trackerpb.DocumentRequest{
				{Anonymous: true}, {}, {Token: "forged"}, {Token: m.token("bob")},
			} {
				q.Accept = accept
				m.query(server, testfarm.MirrorTag, q)
			}
		}

		end := m.failUpstream(http.StatusTooManyRequests)
		m.wantLatest(served, "alice", m.Server)
		end()

		pins := testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":latest",
			imageapi.Request{}).Pins
		if len(pins) != 1 || pins[0].Name.Digest.String() != path.Base(served) {
			m.T.Errorf("pins = %+v; want %s", pins, served)
		}
	})
}
