package farmtest

import (
	"net/http"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A record from a server whose clock was ahead does not override the digest that a later warm command finds (P16).
func TestWarmOutranksRecordFromFastClock(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1})
		m.publish(m.Server)
		m.whileStopped(m.Server, func() { m.shiftRecords(m.Server, 0, day) })

		second := m.Push("latest", "second")
		testfarm.WarmAll(t, m.Farm, latestImage, testfarm.Hour)
		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(second, "", m.Nodes...)
	})
}

// After a rollback, operators correct the tag at the upstream and remove the pin. An outage must then serve the
// corrected tag, even if a command looked up the faulty version in the meantime (P15, P16).
func TestUnpinRecordsCorrectedTag(t *testing.T) {
	for name, tc := range map[string]struct {
		isRetried bool
		corrected string
	}{
		"rollback":           {false, "first"},
		"retried deployment": {true, "first"},
		"new version":        {true, "fixed"},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				good := m.publish(m.Nodes...)
				faulty := m.Push("latest", "faulty")
				time.Sleep(testfarm.MirrorTagTTL)
				m.wantLatest(faulty, "", m.Nodes...)

				rolledBack := latestImage + "@" + path.Base(good)
				testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, rolledBack, imageapi.Request{})
				if tc.isRetried {
					testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
				}

				corrected := m.Push("latest", tc.corrected)
				m.Want(http.StatusOK, "", corrected, m.Agent)
				testfarm.RunImageCommand(m.T, m.Farm, imageapi.Unpin, latestImage, imageapi.Request{})

				m.failUpstream(http.StatusServiceUnavailable)
				time.Sleep(testfarm.MirrorTagTTL)
				m.wantLatest(corrected, "", m.Nodes...)
			})
		})
	}
}

// The farm also looks up a tag when its pin expires, so that an outage does not serve the faulty version (P16).
func TestExpiredPinRecordsCorrectedTag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		good := m.publish(m.Nodes...)
		m.Push("latest", "faulty")
		pin := imageapi.Request{TTLSeconds: 60}
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, latestImage+"@"+path.Base(good), pin)
		testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)

		fixed := m.Push("latest", "fixed")
		m.Want(http.StatusOK, "", fixed, m.Agent)
		time.Sleep(130 * time.Second)

		m.Hub.Reset()
		time.Sleep(2 * time.Minute)
		if got := m.Hub.Stats().ManifestHeads; got > 0 {
			m.T.Errorf("the upstream received %d more HEAD requests after the lookup; want 0", got)
		}

		m.failUpstream(http.StatusServiceUnavailable)
		m.wantLatest(fixed, "", m.Nodes...)
	})
}

// A deletion applies to anonymous clients in an outage, even if only a client with credentials has seen it (P16).
func TestDeletionSeenWithCredentialsOutlastsOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Nodes...)
		m.restrict("alice")
		m.Want(http.StatusOK, "alice", m.Push("other", "private"), m.Agent) // later requests skip anonymous access

		testfarm.NoError(m.T, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusNotFound, "alice", testfarm.MirrorTag, m.Agent)
		time.Sleep(time.Second)

		m.failUpstream(http.StatusServiceUnavailable)
		m.wantAnonymousError(testfarm.MirrorTag, m.Nodes...)
	})
}

// A warmed tag has no media type of its own. An outage must still serve it to a client that accepts only the type of
// its manifest, even if the poll's record was evicted or the command ran on an earlier release (P15).
func TestWarmedTagServesNarrowClientDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Nodes...)
		second := m.Push("latest", "second")
		testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
		m.editStore(m.Server, func(store *blobstore.Store) {
			for _, key := range store.RecordKeys("blob") {
				if strings.Contains(key, "/polls@") {
					store.DropRecord("blob", key)
				}
			}
		})

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
		for _, n := range m.Nodes {
			r := n.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIManifest)
			if "manifests/sha256:"+r.Sum != second {
				m.T.Errorf("GET of an OCI manifest at %s = %d %.200s; want %s", n.Name(), r.Status, r.Body, second)
			}

			r = n.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIIndex)
			if r.Status != http.StatusServiceUnavailable {
				m.T.Errorf("GET of an OCI index at %s = %d; want 503", n.Name(), r.Status)
			}
		}
	})
}

// A status that records nothing must not end the lookups of an unpinned tag. A later outage would otherwise serve the
// version that was rolled back (P16).
func TestUnpinRetriesUnrecordedLookup(t *testing.T) {
	for _, status := range []int{http.StatusForbidden, http.StatusTeapot} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				good := m.publish(m.Nodes...)
				m.Push("latest", "faulty")
				rolledBack := latestImage + "@" + path.Base(good)
				testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, rolledBack, imageapi.Request{})
				testfarm.WarmAll(m.T, m.Farm, latestImage, testfarm.Hour)
				fixed := m.Push("latest", "fixed")
				m.Want(http.StatusOK, "", fixed, m.Agent)

				restore := m.failUpstream(status)
				testfarm.RunImageCommand(m.T, m.Farm, imageapi.Unpin, latestImage, imageapi.Request{})
				time.Sleep(2 * time.Minute)
				restore()
				time.Sleep(3 * time.Minute)

				m.failUpstream(http.StatusServiceUnavailable)
				m.wantLatest(fixed, "", m.Nodes...)
			})
		})
	}
}

// The rejection of the farm's password does not show that a public tag has become private (P15).
func TestKeptTagOutlastsOutageWithExpiredPassword(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		expired := testfarm.ChangeUpstream(func(u *mirror.Upstream) {
			u.Client.Username = testfarm.FarmUser
			u.Client.Password = "expired"
		})
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1}, expired)
		first := m.keepLatest()

		m.Hub.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: http.StatusServiceUnavailable})
		time.Sleep(3 * time.Minute)
		m.wantLatest(first, "", m.Nodes...)
	})
}
