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

// mirrorAttacked runs test in a farm of one server with the farm's credential, to which an attacker is connected.
func mirrorAttacked(t *testing.T, at hub.Config, test func(m mirrorFarm, server *attacker.Target)) {
	t.Helper()
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Hub: at}, testfarm.MirrorCredentials)
		test(m, m.Server.DialAs(m.Attacker()))
	})
}

// The server has the farm's credential, and the login of its own client alice (P6, P12).
func TestAServerReadsNothingForAnotherNodeWithItsOwnCredentials(t *testing.T) {
	mirrorAttacked(t, hub.Config{}, func(m mirrorFarm, server *attacker.Target) {
		m.wantLatest(m.Push("latest", ""), "alice", m.Server)
		for _, object := range []string{
			m.Push("other", "other"), "manifests/other", m.PushBlob("secret"),
			mirrorList,
		} {
			for _, token := range []string{"", "forged"} {
				if r := m.question(server, object, &trackerpb.DocumentRequest{Token: token}); r.GetError() == nil {
					m.T.Errorf("the answer about %s for the token %q = %v; want a refusal", object, token, r)
				}
			}
			m.wantPrivateAnswer(server, object, m.token("alice"))
		}
	})
}

// The server has seen the repository while it was public, and the upstream limits anonymous requests (P6, P12).
func TestTheTokenOfAnotherNodeOpensNothingToTheClientsOfAServer(t *testing.T) {
	t.Parallel()
	for name, hide := range map[string]bool{"refused": false, "hidden": true} {
		t.Run(name, func(t *testing.T) {
			mirrorAttacked(t, hub.Config{Hide: hide}, func(m mirrorFarm, server *attacker.Target) {
				m.publish(m.Server)
				m.restrict("alice")
				secrets := []string{"manifests/next", m.Push("next", "secret"), m.PushBlob("secret")}
				for _, object := range secrets {
					m.limitOnce(object)
					m.wantPrivateAnswer(server, object, m.token("alice"))
				}
				for range 2 { // the second time, all requests are limited
					for _, object := range secrets {
						m.wantClosed(object, m.Server)
					}
					m.fail(http.StatusTooManyRequests)
					time.Sleep(testfarm.MirrorTagTTL)
				}
			})
		})
	}
}

// P1.
func TestQueriesWithDifferentTokensCostOneRequestForAManifest(t *testing.T) {
	mirrorAttacked(t, hub.Config{}, func(m mirrorFarm, server *attacker.Target) {
		wanted := m.Push("latest", "")
		m.restrict("alice", "bob", testfarm.FarmUser)
		m.Hub.MustFault(hub.Fault{
			Kind:   hub.Manifest,
			Method: http.MethodGet,
			Do:     hub.Delay,
			Wait:   500 * time.Millisecond,
		})
		var asking sync.WaitGroup
		for _, token := range []string{m.token("alice"), m.token("bob"), m.token(testfarm.FarmUser)} {
			asking.Go(func() { m.wantPrivateAnswer(server, wanted, token) })
		}
		asking.Wait()
		if got := m.Hub.Stats().ManifestGets; got != 1 {
			m.T.Errorf("three questions cost %d pulls; want 1", got)
		}
	})
}

// An upstream that hides repositories answers a bad token as it answers a missing tag. An agent must not use that to
// take away the last known digest, which an outage serves and a pin takes (P12).
func TestAQueryWithoutARightDeletesNoTag(t *testing.T) {
	mirrorAttacked(t, hub.Config{Hide: true}, func(m mirrorFarm, server *attacker.Target) {
		served := m.Push("latest", "served")
		m.wantLatest(served, "alice", m.Server)
		m.Push("latest", "moved")
		time.Sleep(testfarm.MirrorTagTTL)
		for _, accept := range [][]string{nil, {oci.MediaTypeOCIManifest}} {
			for _, q := range []*trackerpb.DocumentRequest{
				{Anonymous: true}, {}, {Token: "forged"}, {Token: m.token("bob")},
			} {
				q.Accept = accept
				m.question(server, testfarm.MirrorTag, q)
			}
		}
		end := m.fail(http.StatusTooManyRequests)
		m.wantLatest(served, "alice", m.Server)
		end()
		pins := testfarm.Operate(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":latest", imageapi.Request{}).Pins
		if len(pins) != 1 || pins[0].Name.Digest.String() != path.Base(served) {
			m.T.Errorf("pins = %+v; want %s", pins, served)
		}
	})
}
