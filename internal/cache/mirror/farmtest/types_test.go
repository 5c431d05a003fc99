package farmtest

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestAnotherRepositoryChangesNoMediaTypeOfAManifest(t *testing.T) {
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) {
		const hostile = "library/hostile"
		for _, pulledBefore := range []bool{true, false} {
			repo := fmt.Sprint("library/", pulledBefore)
			doc := m.PushUntyped(repo, repo)
			_, err := m.Hub.PutManifest(hostile, "latest", oci.MediaTypeOCIIndex, doc.Raw)
			testfarm.NoError(m.T, err)
			if pulledBefore {
				m.WantType(oci.MediaTypeDockerManifest, repo, doc.Digest.String(), m.Nodes...)
			}
			m.WantType(oci.MediaTypeOCIIndex, hostile, doc.Digest.String(), m.Nodes...)
			m.WantType(oci.MediaTypeDockerManifest, repo, doc.Digest.String(), m.Agent, m.Server)
			m.WantType(oci.MediaTypeDockerManifest, repo, "latest", m.Agent, m.Server)
		}
	})
}

func TestAPushAndAnUpstreamKeepTheirOwnMediaTypesForTheSameBytes(t *testing.T) {
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) {
		for _, pulledBefore := range []bool{true, false} {
			repo := fmt.Sprint("library/", pulledBefore)
			doc, h := m.PushUntyped(repo, repo), testfarm.HostedAt(m.T, m.Server, repo)
			if pulledBefore {
				m.WantType(oci.MediaTypeDockerManifest, repo, "latest", m.Nodes...)
			}
			h.Blob([]byte("{}"))
			h.Put(doc, "latest")
			for _, reference := range []string{"latest", doc.Digest.String()} {
				m.WantType(oci.MediaTypeDockerManifest, repo, reference, m.Agent, m.Server)
				m.WantType(oci.MediaTypeOCIManifest, h.Name, reference, m.Agent, m.Server)
			}
		}
	})
}

// The farm knows the tag, and has the bytes of its manifest only because a client has pulled them as a blob.
func TestAManifestThatCameAsABlobHasTheMediaTypeOfTheUpstream(t *testing.T) {
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) {
		doc := m.PushUntyped(testfarm.OpenRepo, "")
		_, err := m.Hub.PutBlob("library/hostile", doc.Raw)
		testfarm.NoError(m.T, err)
		testfarm.PullAt(m.T, "library/hostile", doc.Digest, m.Nodes...)
		testfarm.StatusOf(m.T, m.Agent, http.MethodHead, testfarm.OpenRepo+"/manifests/latest", testfarm.AcceptAll...)
		end := m.Fail(http.StatusTooManyRequests)
		m.WantType(oci.MediaTypeDockerManifest, testfarm.OpenRepo, doc.Digest.String(), m.Agent, m.Server)
		end()
		m.WantType(oci.MediaTypeDockerManifest, testfarm.OpenRepo, "latest", m.Agent, m.Server)
	})
}
