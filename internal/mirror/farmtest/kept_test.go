package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// keepLatest keeps the tag "latest" warm, and pulls it at all nodes. It returns the manifest's path.
func (m mirrorFarm) keepLatest() string {
	m.T.Helper()
	manifest := m.publish(m.Nodes...)
	testfarm.Operate(m.T, m.Farm, imageapi.SetKeep, testfarm.SecretRepo+":latest", imageapi.Request{})
	time.Sleep(testfarm.MirrorTagTTL)
	m.wantLatest(manifest, "", m.Nodes...)
	return manifest
}

// moveKeptTag moves the tag "latest", and waits until the hosts keep its new manifest.
func (m mirrorFarm) moveKeptTag() string {
	m.T.Helper()
	manifest := m.Push("latest", "kept")
	time.Sleep(3 * time.Minute)
	return manifest
}

// P15.
func TestAKeptTagNamesTheKeptDigestInAnOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		kept := m.moveKeptTag()
		m.fail(http.StatusServiceUnavailable)
		const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
		r := m.Agent.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIIndex)
		if r.Status != http.StatusServiceUnavailable {
			m.T.Errorf("GET by a client that does not accept the manifest = %d; want 503", r.Status)
		}
		m.wantLatest(kept, "", m.Agent, m.Server)
	})
}

// P16.
func TestANewerRecordOfATagWinsOverItsKeptDigest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		m.moveKeptTag()
		newer := m.Push("latest", "newer")
		m.wantLatest(newer, "", m.Server)
		m.fail(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(newer, "", m.Agent)
	})
}

// P16.
func TestAKeptTagThatWasRefusedStaysClosedInAnOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.keepLatest()
		m.moveKeptTag()
		m.restrict("alice")
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Server)
		m.fail(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantClosed(testfarm.MirrorTag, m.Nodes...)
		const tag = testfarm.SecretRepo + "/" + testfarm.MirrorTag
		r := m.Agent.Request(m.T.Context(), http.MethodGet, tag, "Accept", oci.MediaTypeOCIManifest)
		if r.Status < http.StatusBadRequest {
			m.T.Errorf("GET by a client that accepts fewer types = %d; want an error status", r.Status)
		}
	})
}

// P6.
func TestAnOutageDoesNotOpenAPrivateKeptDigest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := m.keepLatest()
		m.restrict(testfarm.FarmUser)
		private := m.moveKeptTag()
		keeps := testfarm.Operate(m.T, m.Farm, imageapi.List, "", imageapi.Request{}).KeepRules
		if len(keeps) != 1 || "manifests/"+keeps[0].Digest.String() != private {
			m.T.Fatalf("the keep rules are %+v; want one at %s", keeps, private)
		}
		m.fail(http.StatusServiceUnavailable)
		m.wantLatest(public, "", m.Nodes...)
	}, testfarm.MirrorCredentials)
}
