package farmtest

import (
	"context"
	"fmt"
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// putSpreadImage tags a new image in SecretRepo as "latest". Each node owns two of its layers. It returns the image,
// and the paths of its tag and blobs in the order in which an engine requests them.
func (m mirrorFarm) putSpreadImage(seed uint64) (release, []string) {
	m.T.Helper()
	var layers [][]byte
	for i := range 2 * len(m.Nodes) {
		layers = append(layers, testfarm.BytesOwnedBy(m.Farm, m.Nodes[i%len(m.Nodes)], 100*seed+uint64(i), kB))
	}

	r := putRelease(m.T, m.Farm, testfarm.SecretRepo, layers...)
	objects := []string{testfarm.MirrorTag}
	for _, b := range r.blobs {
		objects = append(objects, "blobs/"+b.Digest.String())
	}
	return r, objects
}

// wantFaulted checks that the upstream has applied a fault.
func (m mirrorFarm) wantFaulted() {
	m.T.Helper()
	if m.Hub.Stats().Faulted == 0 {
		m.T.Error("the upstream applied no fault; want at least one")
	}
}

// download registers with the blob's owner as the given peer, and returns an error unless the owner sends the blob.
func (m mirrorFarm) download(peer *attacker.Attacker, d oci.Digest, q *transferpb.RegisterRequest) error {
	ctx, cancel := context.WithCancel(m.T.Context())
	defer cancel()
	stream, err := m.Owner(d).DialAs(peer).Transfer.Register(ctx)
	if err != nil {
		return err
	}

	q.Digest = d.String()
	q.Upstream = oci.DockerHub
	q.Repository = testfarm.SecretRepo
	q.Node = &transferpb.Node{Id: peer.ID()}
	_ = stream.Send(q) // Recv reports any error

	for {
		reply, err := stream.Recv()
		switch {
		case err != nil:
			return err
		case reply.GetError() != nil, reply.GetRedirect() != "":
			return fmt.Errorf("the owner replied with %v", reply)
		case reply.GetIsInline():
			return nil
		}
	}
}

// A public image that logged-in clients pull is downloaded once, and anonymous clients can pull it during an outage.
// Its layers must not become private merely because a client's credentials were available (P1, P15).
func TestPublicImageStaysPublicAfterLoggedInPull(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		denied    bool // the upstream denied the tag two seconds earlier
		exhausted bool // anonymous manifest requests are rate limited
	}{
		"healthy":         {},
		"earlier 401":     {denied: true},
		"anonymous quota": {exhausted: true},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				r, objects := m.putSpreadImage(1)
				if tc.denied {
					m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Agent)
					time.Sleep(2 * time.Second)
				}
				m.Hub.SetPublic(testfarm.SecretRepo)
				if tc.exhausted {
					m.limitAnonymous(hub.Manifest)
					defer m.wantFaulted()
				}

				token := "Bearer " + m.token("bob")
				for _, n := range []*testfarm.Node{m.Agent, m.Server} {
					for _, object := range objects {
						m.wantWithToken(http.StatusOK, token, object, n)
					}
				}
				for _, b := range r.blobs {
					if got := testfarm.UpstreamBytes(m.Farm, b.Digest); got != b.Size {
						m.T.Errorf("the upstream sent %d bytes of %s; want %d", got, b.Digest, b.Size)
					}
				}

				m.Hub.Reset()
				m.failUpstream(http.StatusServiceUnavailable)
				time.Sleep(2 * time.Second)
				pullAll(m.T, r, m.Nodes...)
			})
		})
	}
}

// If a cached public tag moves while anonymous requests are rate limited, the new image's layers must still be
// recorded as public, so that anonymous clients can pull them during an outage (P15). This requires the token service
// to recover first: with only an old token, the image is indistinguishable from a push to a newly private repository.
func TestPublicLayersStayPublicAfterStaleTag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Nodes...)
		time.Sleep(testfarm.MirrorTagTTL)
		_, objects := m.putSpreadImage(1)
		m.limitAnonymous(hub.Manifest)
		noTokens := m.Hub.MustFault(
			hub.Fault{Kind: hub.Token, Anonymous: true, Do: hub.Status, Status: http.StatusTooManyRequests})

		token := "Bearer " + m.token("bob")
		m.wantWithToken(http.StatusOK, token, objects[0], m.Agent)
		m.wantFaulted()

		testfarm.NoError(m.T, m.Hub.ClearFault(noTokens))
		for _, blob := range objects[1:] {
			m.wantWithToken(http.StatusOK, token, blob, m.Agent)
		}

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(2 * time.Second)
		for _, blob := range objects[1:] {
			m.Want(http.StatusOK, "", blob, m.Nodes...)
		}
	})
}

// limitAnonymous makes the upstream return 429 for all anonymous requests of the given kinds.
func (m mirrorFarm) limitAnonymous(kinds ...hub.Kind) {
	for _, kind := range kinds {
		m.Hub.MustFault(hub.Fault{
			Kind:      kind,
			Anonymous: true,
			Do:        hub.Status,
			Status:    http.StatusTooManyRequests,
		})
	}
}

// While the upstream limits all anonymous requests, a logged-in client pulls a public image without delay. This
// depends on the permission that the client gains with its first request (P16).
func TestPublicPullUsesCredentialsUnderAnonymousLimit(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		_, objects := m.putSpreadImage(1)
		m.limitAnonymous(hub.Manifest, hub.Blob, hub.Redirect)

		token := "Bearer " + m.token("bob")
		start := time.Now()
		for _, object := range objects {
			m.wantWithToken(http.StatusOK, token, object, m.Agent)
		}

		testfarm.WantWithin(m.T, "the pull", time.Since(start), time.Second)
		m.wantFaulted()
	})
}

// If a token expires during a pull, the layers that allow anonymous access remain available, even if only a private
// manifest lists them (P16).
func TestCredentialsFirstFallsBackToAnonymous(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		_, objects := m.putSpreadImage(1)
		token := "Bearer " + m.token("alice")
		m.wantWithToken(http.StatusOK, token, objects[0], m.Agent)

		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Hub.RevokeTokens()
		time.Sleep(testfarm.MirrorTagTTL)

		for _, object := range objects[1:] {
			m.wantWithToken(http.StatusOK, token, object, m.Agent)
		}
	})
}

// If the anonymous attempt fails too, the client receives the upstream's response to its credentials. A brief rate
// limit must not become a denial, and an expired token must not become a rate limit (P16).
func TestCredentialsFirstReportsCredentialsError(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		_, objects := m.putSpreadImage(1)
		token := "Bearer " + m.token("alice")
		m.wantWithToken(http.StatusOK, token, objects[0], m.Server)
		time.Sleep(testfarm.MirrorTagTTL) // the anonymous rejection expires

		m.Hub.MustFault(hub.Fault{Kind: hub.Blob, Count: 1, Do: hub.Status, Status: http.StatusTooManyRequests})
		m.wantWithToken(http.StatusOK, token, objects[1], m.Server)
		m.wantFaulted()
		time.Sleep(testfarm.MirrorTagTTL)

		m.Hub.RevokeTokens()
		m.limitAnonymous(hub.Any)
		m.wantWithToken(http.StatusUnauthorized, token, objects[2], m.Server)
	})
}

// A node tries a peer's token first only if the peer sets likely_private. Without the flag, as in requests from an
// older release, it tries anonymous access first and still serves private blobs (P8).
func TestCredentialsFirstOnlyIfPeerSetsFlag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		peer := m.Attacker()
		token := m.token("alice")
		var seed uint64

		for _, flag := range []bool{true, false} {
			for call, send := range map[string]func(oci.Digest) error{
				"Document": func(d oci.Digest) error {
					q := &trackerpb.DocumentRequest{Token: token, LikelyPrivate: flag}
					if reply := m.query(m.Server.DialAs(peer), "blobs/"+d.String(), q); !reply.GetPrivate() {
						return fmt.Errorf("reply %v is not marked as private", reply)
					}
					return nil
				},
				"Register": func(d oci.Digest) error {
					return m.download(peer, d, &transferpb.RegisterRequest{Token: token, LikelyPrivate: flag})
				},
			} {
				seed++
				layer := testfarm.BytesOwnedBy(m.Farm, m.Server, seed, kB)
				d := testfarm.PutData(m.T, m.Farm, testfarm.SecretRepo, layer)
				time.Sleep(testfarm.MirrorTagTTL) // any anonymous rejection expires
				m.Hub.Reset()

				testfarm.NoError(m.T, send(d))
				if got := m.Hub.Stats().Challenges; (got == 0) != flag {
					m.T.Errorf("%s with likely_private = %t caused %d rejected requests; want none only with the flag",
						call, flag, got)
				}
			}
		}
	})
}

// abuseFlag sends queries and registrations with likely_private for all objects, using each of the tokens.
func (m mirrorFarm) abuseFlag(objects []string, tokens ...string) {
	m.T.Helper()
	intruder := m.Attacker()
	for _, token := range tokens {
		for _, object := range objects {
			for _, server := range m.Servers() {
				m.query(server.DialAs(intruder), object, &trackerpb.DocumentRequest{Token: token, LikelyPrivate: true})
			}
			if path.Dir(object) == "blobs" {
				q := &transferpb.RegisterRequest{Token: token, LikelyPrivate: true}
				_ = m.download(intruder, oci.MustDigest(path.Base(object)), q) // some tokens are invalid
			}
		}
	}
}

// A compromised agent cannot use likely_private to download private content with the farm's credentials, or to make it
// readable by other hosts' clients (P6, P12).
func TestAgentCannotExposeContentWithFlag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		_, objects := m.putSpreadImage(1)

		m.abuseFlag(objects, "", "invalid", m.token("bob"))
		if got := m.Hub.Stats().BlobBytes; got != 0 {
			m.T.Errorf("the upstream sent %d blob bytes without an authorized token; want 0", got)
		}

		m.abuseFlag(objects, m.token("alice"))
		if m.Hub.Stats().BlobBytes == 0 {
			m.T.Error("the upstream sent no blob bytes with an authorized token; want the layers")
		}
		for _, object := range objects {
			m.Want(http.StatusUnauthorized, "", object, m.Nodes...)
			m.Want(http.StatusUnauthorized, "bob", object, m.Nodes...)
		}
	}, testfarm.MirrorCredentials)
}

// A compromised agent cannot use likely_private to keep anonymous clients from pulling a public image, or to withdraw
// an image that they have pulled (P12, P15).
func TestAgentCannotHidePublicImageWithFlag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 2, Agents: 1})
		m.Hub.SetPublic(testfarm.SecretRepo)
		r, objects := m.putSpreadImage(1)
		token := m.token("bob")

		q := &trackerpb.DocumentRequest{Token: token, LikelyPrivate: true}
		if reply := m.query(m.Server.DialAs(m.Attacker()), testfarm.MirrorTag, q); reply.GetPrivate() {
			t.Errorf("query for a public tag with likely_private = %v; want a public reply", reply)
		}

		half := len(objects) / 2
		m.abuseFlag(objects[:half], token, "invalid")
		pullAll(t, r, m.Agent)

		// Attack both before and after the servers have copied each other's records.
		for _, delay := range []time.Duration{time.Millisecond, 90 * time.Second} {
			time.Sleep(delay)
			m.abuseFlag(objects, token, "invalid")
		}
		time.Sleep(10 * time.Second)

		m.failUpstream(http.StatusServiceUnavailable)
		pullAll(t, r, m.Nodes...)
	})
}

// A manifest that was fetched with credentials only because of a rate limit is no evidence that its layers are private.
// They must remain available to anonymous clients during an outage (P15).
func TestCredentialsFirstIgnoresRateLimitedManifest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		r, objects := m.putSpreadImage(1)
		token := "Bearer " + m.token("bob")

		limit := m.Hub.MustFault(hub.Fault{Anonymous: true, Do: hub.Status, Status: http.StatusTooManyRequests})
		m.wantWithToken(http.StatusOK, token, objects[0], m.Agent)
		m.wantFaulted()
		testfarm.NoError(m.T, m.Hub.ClearFault(limit))

		for _, object := range objects[1:] {
			m.wantWithToken(http.StatusOK, token, object, m.Agent)
		}
		time.Sleep(5 * time.Second)
		m.Want(http.StatusOK, "", objects[0], m.Agent) // an engine that has the layers requests only the tag

		time.Sleep(testfarm.MirrorTagTTL)
		m.failUpstream(http.StatusServiceUnavailable)
		pullAll(m.T, r, m.Nodes...)
	})
}

// After the farm's credentials lose access to a shared repository, an authorized client's pull must replace the
// recorded rejections, so that the client can still pull during an outage (P15).
func TestCredentialsFirstKeepsLinksAfterLostSharing(t *testing.T) {
	pattern, err := auth.ParsePattern(testfarm.SecretRepo)
	testfarm.NoError(t, err)
	share := testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Shared = []auth.Pattern{pattern} })

	inMirrorFarm(t, func(m mirrorFarm) {
		_, objects := m.putSpreadImage(1)
		for _, object := range objects {
			m.Want(http.StatusOK, "", object, m.Server)
		}

		time.Sleep(62 * time.Minute) // the links expire
		m.restrict("alice")
		for _, object := range objects {
			m.Get(m.Server, "", object)
		}

		token := "Bearer " + m.token("alice")
		pull := func() {
			for _, object := range objects {
				m.wantWithToken(http.StatusOK, token, object, m.Server)
			}
		}
		pull()
		time.Sleep(5 * time.Second)

		m.failUpstream(http.StatusServiceUnavailable)
		pull()
	}, testfarm.MirrorCredentials, share)
}
