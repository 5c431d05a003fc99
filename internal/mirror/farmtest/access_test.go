package farmtest

import (
	"net/http"
	"os"
	"path"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Checking that a manifest is public costs at most one extra upstream request. A farm that downloads manifests with its
// own credentials needs one anonymous HEAD. A farm without credentials needs none, because its GET is anonymous.
func TestAccessCheckSendsAtMostOneHeadRequest(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		changes   []func(*node.Config)
		wantHeads int64
	}{
		"without farm credentials": {nil, 0},
		"with farm credentials":    {[]func(*node.Config){testfarm.MirrorCredentials}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.Hub.SetPublic(testfarm.SecretRepo)
				m.Want(http.StatusOK, "", m.Push("latest", ""), m.Nodes...)
				if s := m.Hub.Stats(); s.ManifestHeads != c.wantHeads || s.ManifestGets != 1 {
					m.T.Errorf("two nodes sent %d HEAD and %d GET requests; want %d and 1",
						s.ManifestHeads, s.ManifestGets, c.wantHeads)
				}
			}, c.changes...)
		})
	}
}

// A cached private manifest must stay private after the nodes lose their index.db files, even though the upstream has
// made the rest of its repository public (P6, P9).
func TestAccessStaysDeniedAfterIndexLoss(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		secret := m.Push("latest", "secret")
		open := m.Push("open", "open")
		m.Want(http.StatusOK, "alice", secret, m.Agent)

		m.Hub.SetPublic(testfarm.SecretRepo)
		m.deny(secret)

		check := func() {
			for _, n := range m.Nodes {
				time.Sleep(testfarm.MirrorTagTTL)
				m.Want(http.StatusOK, "", open, n)
				m.Want(http.StatusUnauthorized, "", secret, n)
			}
		}
		check()

		for _, n := range m.Nodes {
			m.whileStopped(n, func() { testfarm.NoError(m.T, os.Remove(filepath.Join(n.Config.DataDir, "index.db"))) })
		}

		end := m.failUpstream(http.StatusServiceUnavailable)
		m.wantAnonymousError(secret, m.Nodes...)

		end()
		check()
	}, testfarm.MirrorCredentials)
}

// Permission to read a blob or the tag list does not imply permission to pull a manifest (P6).
func TestAccessToBlobOrTagListDoesNotExposeManifest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.wantLatest(m.Push("latest", ""), "alice", m.Nodes...)

		m.deny(testfarm.MirrorTag)
		m.restrict("alice", "bob")
		m.Want(http.StatusOK, "bob", tagList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "bob", testfarm.MirrorTag, m.Nodes...)

		time.Sleep(20 * time.Second) // bob's cached denial expires, but the repository is still marked as private
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Want(http.StatusOK, "bob", m.PushBlob("public"), m.Nodes...)
		m.Want(http.StatusUnauthorized, "bob", testfarm.MirrorTag, m.Nodes...)

		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusOK, "", tagList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...)
	})
}

// A tag list that requires credentials must stay private, even if the nodes still consider its repository public (P6).
func TestAccessToPrivateTagListNeedsCredentials(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		referrers := "referrers/" + path.Base(m.publish(m.Nodes...))

		m.restrict("alice", testfarm.FarmUser)
		m.Want(http.StatusOK, "alice", tagList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "", tagList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "bob", tagList, m.Nodes...)

		// The manifest stays readable, and Docker 29 needs its referrers, so anonymous clients get a stale list.
		if r := m.Get(m.Agent, "", referrers); r.Header.Get("Warning") == "" {
			m.T.Errorf("GET %s = %d %s; want a stale list", referrers, r.Status, r.Body)
		}
	}, testfarm.MirrorCredentials)
}

// A slow request for a missing tag must not fail the same user's concurrent request for an existing tag.
func TestAccessCheckUnaffectedByMissingTag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		want := m.Push("latest", "")
		m.wantAnonymousError(testfarm.MirrorTag, m.Server)
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Ref: "missing", Do: hub.Delay, Wait: time.Second})

		var slow sync.WaitGroup
		slow.Go(func() { m.Want(http.StatusNotFound, "alice", "manifests/missing", m.Server) })
		time.Sleep(500 * time.Millisecond)
		m.wantLatest(want, "alice", m.Server)
		slow.Wait()
	})
}

// An agent without egress asks a server to verify its clients' tokens (P6).
func TestAgentWithoutEgressChecksTokensViaServer(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Push("latest", "")
		m.whileStopped(m.Agent, func() { m.Agent.Config.Egress = node.EgressNo })
		m.Network.Partition(m.Agent.Host, m.HubHost)
		revoked := testfarm.BearerOf(m.T, m.Farm, testfarm.FarmUser, testfarm.SecretRepo)
		m.restrict("alice")

		tag := testfarm.SecretRepo + "/" + testfarm.MirrorTag
		got := testfarm.StatusOf(m.T, m.Agent, http.MethodGet, tag,
			testfarm.BearerOf(m.T, m.Farm, "alice", testfarm.SecretRepo)...)
		if got != http.StatusOK {
			m.T.Errorf("GET with alice's token = %d; want 200", got)
		}

		if got := testfarm.StatusOf(m.T, m.Agent, http.MethodGet, tag, revoked...); got != http.StatusUnauthorized {
			m.T.Errorf("GET with a revoked token = %d; want 401", got)
		}
	})
}

// After a repository becomes private, anonymous clients can read only the previously public content, and only by
// digest or by a pinned tag (P6).
func TestNewlyPrivateRepoServesOnlyOldContent(t *testing.T) {
	testsize.Heavy(t)
	inMirrorFarm(t, func(m mirrorFarm) {
		old := []string{m.publish(m.Server), m.Push("pinned", "pinned"), m.PushBlob("old")}
		for _, object := range old {
			m.Want(http.StatusOK, "", object, m.Server)
		}
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":pinned", imageapi.Request{})

		m.restrict("alice", testfarm.FarmUser)
		added := []string{m.Push("latest", "new"), m.PushBlob("new")}
		for _, object := range added {
			m.Want(http.StatusOK, "alice", object, m.Server)
		}

		time.Sleep(61 * time.Minute)
		for _, object := range append(added, testfarm.MirrorTag) {
			m.Want(http.StatusUnauthorized, "", object, m.Nodes...)
		}
		for _, object := range append(old, "manifests/pinned") {
			m.Want(http.StatusOK, "", object, m.Nodes...)
		}

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		for _, object := range append(added, testfarm.MirrorTag) {
			m.wantAnonymousError(object, m.Nodes...)
		}
	}, testfarm.MirrorCredentials)
}

// Authenticated clients can pull while anonymous requests are rate limited. The farm must not use its own credentials
// on behalf of an unauthorized client (P3, P6).
func TestRateLimitAllowsAuthenticatedPulls(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		for _, n := range m.Nodes {
			for _, object := range []string{m.Push("latest", n.Name()), m.PushBlob(n.Name())} {
				time.Sleep(testfarm.MirrorTagTTL)
				m.rateLimitOnce(object)
				m.Want(http.StatusOK, "alice", object, n)
				m.Want(http.StatusUnauthorized, "", object, m.Nodes...)
				m.Want(http.StatusUnauthorized, "bob", object, m.Nodes...)
			}
		}

		if got := m.Hub.Stats().ByUser[testfarm.FarmUser].Requests; got != 0 {
			m.T.Errorf("upstream received %d requests with the farm's credentials; want 0", got)
		}
	}, testfarm.MirrorCredentials)
}

// Public content must not be marked as private because a rate limit forced a node to use a client's credentials (P3).
func TestRateLimitKeepsPublicContentPublic(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := m.publish(m.Agent)

		for _, object := range []string{m.Push("next", "next"), testfarm.MirrorTag} {
			time.Sleep(testfarm.MirrorTagTTL)
			m.rateLimitOnce(object)
			m.Want(http.StatusOK, "alice", object, m.Agent)
		}

		time.Sleep(testfarm.MirrorTagTTL)
		m.failUpstream(http.StatusServiceUnavailable)
		m.wantLatest(public, "", m.Agent)
	})
}
