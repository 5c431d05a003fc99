package farmtest

import (
	"fmt"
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

// With the farm's credential, an anonymous HEAD shows that the manifest is public, and the GET counts against the
// farm's own limit.
func TestTheAccessCheckOfAPublicManifestCostsAtMostOneHead(t *testing.T) {
	t.Parallel()
	for heads, changes := range [][]func(*node.Config){nil, {testfarm.MirrorCredentials}} {
		t.Run(fmt.Sprint(heads), func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.Hub.SetPublic(testfarm.SecretRepo)
				m.Want(http.StatusOK, "", m.Push("latest", ""), m.Nodes...)
				if s := m.Hub.Stats(); s.ManifestHeads != int64(heads) || s.ManifestGets != 1 {
					m.T.Errorf("two nodes sent %d HEAD and %d GET; want %d and 1",
						s.ManifestHeads, s.ManifestGets, heads)
				}
			}, changes...)
		})
	}
}

// The upstream shows everybody the repository, except for a manifest that the farm has cached for alice. The store's
// own link from that manifest to the repository outlasts the index (P6, P9).
func TestOnePublicObjectOpensNoPrivateContentEvenAfterTheIndexIsLost(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		secret, open := m.Push("latest", "secret"), m.Push("open", "open")
		m.Want(http.StatusOK, "alice", secret, m.Agent)
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.refuse(secret)
		check := func() {
			for _, n := range m.Nodes {
				time.Sleep(testfarm.MirrorTagTTL)
				m.Want(http.StatusOK, "", open, n)
				m.Want(http.StatusUnauthorized, "", secret, n)
			}
		}
		check()

		for _, n := range m.Nodes {
			m.without(n, func() { testfarm.NoError(m.T, os.Remove(filepath.Join(n.Config.DataDir, "index.db"))) })
		}
		end := m.fail(http.StatusServiceUnavailable)
		m.wantClosed(secret, m.Nodes...)
		end()
		check()
	}, testfarm.MirrorCredentials)
}

// P6.
func TestARightToABlobOrAListIsNoneToPullAManifest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.wantLatest(m.Push("latest", ""), "alice", m.Nodes...)
		m.refuse(testfarm.MirrorTag)
		m.restrict("alice", "bob")
		m.Want(http.StatusOK, "bob", mirrorList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "bob", testfarm.MirrorTag, m.Nodes...)

		time.Sleep(20 * time.Second) // nodes forget that bob was refused, but not that the repository is private
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Want(http.StatusOK, "bob", m.PushBlob("public"), m.Nodes...)
		m.Want(http.StatusUnauthorized, "bob", testfarm.MirrorTag, m.Nodes...)

		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusOK, "", mirrorList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...)
	})
}

// The nodes still know the repository as public (P6).
func TestAListThatNeedsACredentialIsNotPublic(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		referrers := "referrers/" + path.Base(m.publish(m.Nodes...))
		m.restrict("alice", testfarm.FarmUser)
		m.Want(http.StatusOK, "alice", mirrorList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "", mirrorList, m.Nodes...)
		m.Want(http.StatusUnauthorized, "bob", mirrorList, m.Nodes...)

		// The manifest stays readable, and Docker 29 needs a list with it. It gets no current one.
		if r := m.Get(m.Agent, "", referrers); r.Header.Get("Warning") == "" {
			m.T.Errorf("GET %s = %d %s; want a stale list", referrers, r.Status, r.Body)
		}
	}, testfarm.MirrorCredentials)
}

func TestAMissingTagHidesNoOtherOneFromTheSameUser(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		want := m.Push("latest", "")
		m.wantClosed(testfarm.MirrorTag, m.Server)
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Ref: "missing", Do: hub.Delay, Wait: time.Second})
		var slow sync.WaitGroup
		slow.Go(func() { m.Want(http.StatusNotFound, "alice", "manifests/missing", m.Server) })
		time.Sleep(500 * time.Millisecond)
		m.wantLatest(want, "alice", m.Server)
		slow.Wait()
	})
}

// P6.
func TestANodeWithoutEgressLetsAServerCheckItsClients(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Push("latest", "")
		m.without(m.Agent, func() { m.Agent.Config.Egress = node.EgressNo })
		m.Network.Partition(m.Agent.Host, m.HubHost)
		revoked := testfarm.BearerOf(m.T, m.Farm, testfarm.FarmUser, testfarm.SecretRepo)
		m.restrict("alice")
		tag := testfarm.SecretRepo + "/" + testfarm.MirrorTag
		if got := testfarm.StatusOf(m.T, m.Agent, http.MethodGet, tag,
			testfarm.BearerOf(m.T, m.Farm, "alice", testfarm.SecretRepo)...); got != http.StatusOK {
			m.T.Errorf("GET with alice's token = %d; want 200", got)
		}
		if got := testfarm.StatusOf(m.T, m.Agent, http.MethodGet, tag, revoked...); got != http.StatusUnauthorized {
			m.T.Errorf("GET with a revoked token = %d; want 401", got)
		}
	})
}

// What was public stays readable by digest and by a pinned tag, and nothing else does (P6).
func TestARepositoryThatBecomesPrivateShowsOnlyWhatWasPublic(t *testing.T) {
	testsize.Heavy(t)
	inMirrorFarm(t, func(m mirrorFarm) {
		old := []string{m.publish(m.Server), m.Push("pinned", "pinned"), m.PushBlob("old")}
		for _, object := range old {
			m.Want(http.StatusOK, "", object, m.Server)
		}
		testfarm.Operate(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":pinned", imageapi.Request{})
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

		m.fail(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		for _, object := range append(added, testfarm.MirrorTag) {
			m.wantClosed(object, m.Nodes...)
		}
	}, testfarm.MirrorCredentials)
}

// A login has a rate limit of its own. The farm's credential reads nothing for a client without a right (P3, P6).
func TestALoginWorksWhileAnonymousRequestsAreRateLimited(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		for _, n := range m.Nodes {
			for _, object := range []string{m.Push("latest", n.Name()), m.PushBlob(n.Name())} {
				time.Sleep(testfarm.MirrorTagTTL)
				m.limitOnce(object)
				m.Want(http.StatusOK, "alice", object, n)
				m.Want(http.StatusUnauthorized, "", object, m.Nodes...)
				m.Want(http.StatusUnauthorized, "bob", object, m.Nodes...)
			}
		}
		if got := m.Hub.Stats().ByUser[testfarm.FarmUser].Requests; got != 0 {
			m.T.Errorf("the farm's credential was used %d times; want 0", got)
		}
	}, testfarm.MirrorCredentials)
}

// P3.
func TestALoginDuringARateLimitClosesNoPublicContent(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := m.publish(m.Agent)
		for _, object := range []string{m.Push("next", "next"), testfarm.MirrorTag} {
			time.Sleep(testfarm.MirrorTagTTL)
			m.limitOnce(object)
			m.Want(http.StatusOK, "alice", object, m.Agent)
		}
		time.Sleep(testfarm.MirrorTagTTL)
		m.fail(http.StatusServiceUnavailable)
		m.wantLatest(public, "", m.Agent)
	})
}
