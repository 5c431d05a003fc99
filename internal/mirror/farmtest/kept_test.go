package farmtest

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// keepLatest adds a keep rule for the tag "latest" and pulls the tag through all nodes. It returns the manifest's path.
func (m mirrorFarm) keepLatest() string {
	m.T.Helper()
	manifest := m.publish(m.Nodes...)
	testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetKeep, testfarm.SecretRepo+":latest", imageapi.Request{})
	time.Sleep(testfarm.MirrorTagTTL)
	m.wantLatest(manifest, "", m.Nodes...)
	return manifest
}

// moveKeptTag moves the tag "latest" and waits for the keep rule to pick up the new manifest.
func (m mirrorFarm) moveKeptTag() string {
	m.T.Helper()
	manifest := m.Push("latest", "kept")
	time.Sleep(3 * time.Minute)
	return manifest
}

// During an outage, a tag that the farm keeps warm resolves to the digest that was preloaded last (P15).
func TestKeepWarmTagResolvesDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		kept := m.moveKeptTag()

		m.failUpstream(http.StatusServiceUnavailable)
		const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
		r := m.Agent.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIIndex)
		if r.Status != http.StatusServiceUnavailable {
			m.T.Errorf("GET with a non-matching Accept header = %d; want 503", r.Status)
		}

		m.wantLatest(kept, "", m.Agent, m.Server)
	})
}

// During an outage, a tag that the farm keeps warm resolves to the newest digest that a client has pulled, even if that
// digest has not been preloaded yet (P16).
func TestKeepWarmTagUsesNewestDigestDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		m.moveKeptTag()
		newer := m.Push("latest", "newer")
		m.wantLatest(newer, "", m.Server)

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(newer, "", m.Agent)
	})
}

// A tag to which the upstream has denied access stays unreadable during an outage, even if it is kept warm (P16).
func TestKeepWarmTagStaysDeniedDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		m.moveKeptTag()

		m.restrict("alice")
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Server)

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantAnonymousError(testfarm.MirrorTag, m.Nodes...)

		const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
		r := m.Agent.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIManifest)
		if r.Status < http.StatusBadRequest {
			m.T.Errorf("GET with a narrower Accept header = %d; want an error status", r.Status)
		}
	})
}

// If a tag that the farm keeps warm has moved to a private manifest, anonymous clients get neither that manifest nor
// the outdated public one during an outage (P6, P16).
func TestKeepWarmTagHidesPrivateDigestDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		m.restrict(testfarm.FarmUser)
		private := m.moveKeptTag()

		keeps := testfarm.RunImageCommand(m.T, m.Farm, imageapi.List, "", imageapi.Request{}).KeepRules
		if len(keeps) != 1 || "manifests/"+keeps[0].Digest.String() != private {
			m.T.Fatalf("keep rules = %+v; want one rule for %s", keeps, private)
		}

		m.failUpstream(http.StatusServiceUnavailable)
		m.wantAnonymousError(testfarm.MirrorTag, m.Nodes...)
	}, testfarm.MirrorCredentials)
}

// A poll that finds a deleted tag again replaces the rejection for clients that accept only some media types too (P15).
func TestKeepWarmRestoresTagForAllClients(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		wantStatus := func(want int) {
			m.T.Helper()
			const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
			r := m.Agent.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIManifest)
			if r.Status != want {
				m.T.Errorf("GET with a narrower Accept header = %d; want %d", r.Status, want)
			}
		}

		m.keepLatest()
		testfarm.NoError(m.T, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
		wantStatus(http.StatusNotFound)

		m.Push("latest", "first")
		time.Sleep(3 * time.Minute)

		m.failUpstream(http.StatusServiceUnavailable)
		wantStatus(http.StatusOK)
	})
}

// A poll only sends a HEAD request, so it must not override a registry policy that rejected the tag (P16).
func TestKeepWarmTagStaysForbiddenDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		time.Sleep(testfarm.MirrorTagTTL)

		id := m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusPreconditionFailed})
		m.Want(http.StatusPreconditionFailed, "", testfarm.MirrorTag, m.Agent)
		testfarm.NoError(m.T, m.Hub.ClearFault(id))
		time.Sleep(3 * time.Minute)

		m.failUpstream(http.StatusServiceUnavailable)
		m.wantAnonymousError(testfarm.MirrorTag, m.Nodes...)
	})
}

// Polls of a shared tag do not look it up again, although its record is marked as needing credentials.
func TestKeepWarmPollSkipsSharedTag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		manifest := m.Push("latest", "shared")
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetKeep, latestImage, imageapi.Request{})
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(manifest, "", m.Nodes...)
		m.Hub.Reset()

		time.Sleep(10 * time.Minute)
		if heads := m.Hub.Stats().ManifestHeads; heads < 9 || heads > 10 {
			m.T.Errorf("the upstream served %d HEAD requests in 10 minutes; want 9 or 10", heads)
		}
	}, testfarm.MirrorCredentials, func(c *node.Config) { share(t, c, testfarm.SecretRepo) })
}

// A poll costs one request, even if the registry has rejected a client that does not accept the tag's media type.
func TestKeepWarmPollSendsOneRequest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()

		// The registry rejects the HEAD request, and the GET request that confirms the result.
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusNotFound, Count: 2})
		const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
		r := m.Agent.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeDockerManifest)
		if r.Status != http.StatusNotFound {
			m.T.Fatalf("GET with a non-matching Accept header = %d; want 404", r.Status)
		}
		m.Hub.Reset()

		time.Sleep(10 * time.Minute)
		if heads := m.Hub.Stats().ManifestHeads; heads < 9 || heads > 10 {
			m.T.Errorf("the upstream received %d HEAD requests in 10 minutes; want 9 or 10", heads)
		}
	})
}

// pullWhileAnonymousFails pulls the tag "latest" with credentials while the upstream rejects anonymous requests with
// the given status. The farm then records the tag as private.
func (m mirrorFarm) pullWhileAnonymousFails(status int, want string) {
	m.T.Helper()
	time.Sleep(testfarm.MirrorTagTTL)
	id := m.Hub.MustFault(hub.Fault{Anonymous: true, Do: hub.Status, Status: status, Wait: time.Second})
	m.wantLatest(want, "alice", m.Agent)
	testfarm.NoError(m.T, m.Hub.ClearFault(id))
}

// A poll corrects the record of a public tag that briefly needed credentials (P15).
func TestKeepWarmTagBecomesPublicAgain(t *testing.T) {
	for _, status := range []int{http.StatusUnauthorized, http.StatusForbidden, http.StatusTooManyRequests} {
		t.Run(strconv.Itoa(status), func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.pullWhileAnonymousFails(status, m.keepLatest())
				time.Sleep(3 * time.Minute)
				kept := m.moveKeptTag()

				m.failUpstream(http.StatusServiceUnavailable)
				m.wantLatest(kept, "", m.Nodes...)
			})
		})
	}
}

// A poll that corrects a private record must not change its digest, because pin chooses the version that hosts pulled.
func TestKeepWarmPollKeepsPulledDigest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		pulled := m.keepLatest()
		m.pullWhileAnonymousFails(http.StatusUnauthorized, pulled)
		m.moveKeptTag()

		pinned := testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, latestImage, imageapi.Request{})
		if got := "manifests/" + pinned.Images[0].Name.Digest.String(); got != pulled {
			m.T.Errorf("pin chose %s; want the pulled version, %s", got, pulled)
		}
	})
}

// After a keep rule is removed, an outage still resolves the tag to the last digest that the rule found (P16).
func TestKeepWarmPollOutlastsRule(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		kept := m.moveKeptTag()
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Unkeep, latestImage, imageapi.Request{})

		m.failUpstream(http.StatusServiceUnavailable)
		m.wantLatest(kept, "", m.Nodes...)
	})
}
