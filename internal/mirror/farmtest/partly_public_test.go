package farmtest

import (
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// anonymousToken returns the Authorization header of a client that has requested a token without credentials.
func (m mirrorFarm) anonymousToken() string {
	m.T.Helper()
	p := pullState{client: m.Client(m.Outside), repo: testfarm.SecretRepo}
	token, err := p.token(m.T.Context(), `Bearer realm="`+m.Hub.TokenURL()+`"`)
	testfarm.NoError(m.T, err)
	return token
}

// wantWithToken checks the status of a request for object with the given Authorization header.
func (m mirrorFarm) wantWithToken(status int, token, object string, n *testfarm.Node) {
	m.T.Helper()
	header := append([]string{"Authorization", token}, testfarm.AcceptAll...)
	if r := n.Request(m.T.Context(), http.MethodGet, testfarm.SecretRepo+"/"+object, header...); r.Status != status {
		m.T.Errorf("GET %s with a token at %s = %d %.100s; want %d", object, n.Name(), r.Status, r.Body, status)
	}
}

// In a partly public repository, the denial of a private tag must not make a public tag look private. Otherwise, any
// token that can read the public tag would gain a permission for the whole repository (P6).
func TestDeniedTagDoesNotExposePartlyPublicRepo(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		private := []string{"manifests/private", m.Push("private", "private"), m.PushBlob("private")}
		for _, object := range private {
			m.Hub.MustFault(hub.Fault{
				Ref:       path.Base(object),
				Anonymous: true,
				Do:        hub.Status,
				Status:    http.StatusUnauthorized,
			})
		}

		for _, n := range m.Nodes {
			for _, object := range private {
				m.wantWithToken(http.StatusOK, "Bearer "+m.token("alice"), object, n)
			}
			time.Sleep(2 * time.Second)

			token := m.anonymousToken()
			m.Push(n.Name(), n.Name())
			m.Want(http.StatusUnauthorized, "", private[0], n)
			m.wantWithToken(http.StatusOK, token, "manifests/"+n.Name(), n)

			for _, object := range private {
				m.wantWithToken(http.StatusUnauthorized, token, object, n)
			}
		}
	})
}

// Reading a tag while its repository is public must not grant a permission, even if the farm has seen that the tag was
// private before. The permission would remain valid after the repository becomes private again (P6).
func TestTokenFromPublicPeriodGrantsNoPermission(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Push("latest", "first")
		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, m.Nodes...)

		m.Hub.SetPublic(testfarm.SecretRepo)
		time.Sleep(2 * time.Second)
		token := m.anonymousToken()
		for _, n := range m.Nodes {
			m.wantWithToken(http.StatusOK, token, testfarm.MirrorTag, n)
		}

		m.restrict("alice")
		for _, object := range []string{m.Push("latest", "second"), m.PushBlob("second")} {
			for _, n := range m.Nodes {
				m.Want(http.StatusOK, "alice", object, n)
				m.wantWithToken(http.StatusUnauthorized, token, object, n)
			}
		}
	})
}

// Engines without credentials may request several private tags of a repository concurrently. Each tag's denial must be
// cached, because a flood of rejected requests could get the farm banned.
func TestDenialIsCachedForEachTag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Push("a", "a")
		m.Push("b", "b")
		requestBoth := func() {
			m.Want(http.StatusUnauthorized, "", "manifests/a", m.Server)
			m.Want(http.StatusUnauthorized, "", "manifests/b", m.Server)
		}

		requestBoth()
		m.Hub.Reset()
		requestBoth()

		if got := m.Hub.Stats().Challenges; got != 0 {
			m.T.Errorf("repeating two denied requests caused %d upstream requests; want 0", got)
		}
	})
}

// Docker 29 requests each manifest of a private image anonymously before it uses its token. Once the host has pulled
// private content from the repository, these requests must not reach the upstream. A request with a token still gets an
// anonymous lookup, which prevents the token from gaining a permission by reading a public manifest (P6).
func TestDenialCoversAnonymousManifestDigests(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Want(http.StatusOK, "alice", m.Push("earlier", "earlier"), m.Agent)
		r, _ := m.putSpreadImage(1)
		byDigest := "manifests/" + r.manifest.Digest.String()
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Agent)
		m.Hub.Reset()

		m.Want(http.StatusUnauthorized, "", byDigest, m.Agent)
		if got := m.Hub.Stats().Challenges; got != 0 {
			m.T.Errorf("anonymous request for the digest caused %d rejected upstream requests; want 0", got)
		}

		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Want(http.StatusOK, "bob", byDigest, m.Agent)
		m.Want(http.StatusOK, "", byDigest, m.Agent) // fails if the manifest was recorded as private
	})
}

// Some registries have rules for individual tags. A permission for the repository must not override them (P6).
func TestPermissionDoesNotCoverDeniedTag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.restrict("alice", "bob")
		m.Push("allowed", "allowed")
		layer := m.PushBlob("allowed")
		restricted := []string{"manifests/restricted", m.Push("restricted", "restricted")}
		for _, object := range restricted {
			m.Want(http.StatusOK, "alice", object, m.Nodes...)
			m.Hub.MustFault(hub.Fault{Ref: path.Base(object), Do: hub.Status, Status: http.StatusUnauthorized})
		}

		token := "Bearer " + m.token("bob")
		for _, n := range m.Nodes {
			m.wantWithToken(http.StatusOK, token, "manifests/allowed", n)
			for _, object := range restricted {
				m.wantWithToken(http.StatusUnauthorized, token, object, n)
			}

			// The denials must not interrupt the pull of the allowed image.
			m.wantWithToken(http.StatusOK, token, "manifests/allowed", n)
			m.wantWithToken(http.StatusOK, token, layer, n)
		}
	})
}

// An unavailable upstream cannot apply its rules for individual tags, so the repository's permission applies.
func TestPermissionCoversOtherTagsDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.restrict("alice", "bob")
		m.Push("first", "first")
		m.Push("second", "second")
		m.Want(http.StatusOK, "alice", "manifests/second", m.Agent)
		token := "Bearer " + m.token("bob")
		m.wantWithToken(http.StatusOK, token, "manifests/first", m.Agent)

		m.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		m.wantWithToken(http.StatusOK, token, "manifests/second", m.Agent)
	})
}

// Docker 29 reads an image's referrers during a pull. Checking each of them could hit a rate limit and fail the pull.
func TestPermissionCoversListedReferrers(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.restrict("alice", "bob")
		subject := oci.MustDigest(path.Base(m.Push("latest", "")))
		referrer := testfarm.ManifestOf(m.T, oci.MediaTypeOCIManifest, map[string]any{
			"config":  oci.Descriptor{MediaType: "a/b", Digest: oci.MustDigest(path.Base(m.PushBlob("{}"))), Size: 2},
			"layers":  []any{},
			"subject": oci.Descriptor{MediaType: oci.MediaTypeOCIManifest, Digest: subject, Size: 1},
		})
		_, err := m.Hub.PutManifest(testfarm.SecretRepo, referrer.Digest.String(), referrer.MediaType, referrer.Raw)
		testfarm.NoError(m.T, err)
		m.Want(http.StatusOK, "alice", "manifests/"+referrer.Digest.String(), m.Agent)

		token := "Bearer " + m.token("bob")
		m.wantWithToken(http.StatusOK, token, testfarm.MirrorTag, m.Agent)
		m.wantWithToken(http.StatusOK, token, "referrers/"+subject.String(), m.Agent)

		m.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusTooManyRequests})
		m.wantWithToken(http.StatusOK, token, "manifests/"+referrer.Digest.String(), m.Agent)
	})
}

// A pinned tag is checked by its digest, because the upstream may have moved or deleted the tag. A permission for the
// repository must not override the denial of that digest (P6).
func TestPermissionDoesNotCoverDeniedPin(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.SettleCatalog(m.Nodes...)
		m.restrict("alice", "bob", testfarm.FarmUser)
		m.Push("allowed", "allowed")
		pinned := m.Push("pinned", "pinned")
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":pinned", imageapi.Request{})
		m.Push("pinned", "moved")
		m.Want(http.StatusOK, "alice", "manifests/pinned", m.Nodes...)
		m.deny(pinned)

		token := "Bearer " + m.token("bob")
		for _, n := range m.Nodes {
			m.wantWithToken(http.StatusOK, token, "manifests/allowed", n)
			m.wantWithToken(http.StatusUnauthorized, token, "manifests/pinned", n)
		}
	}, testfarm.MirrorCredentials)
}
