package farmtest

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestMediaTypeIsPerRepository(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		const hostile = "library/hostile"
		for _, pulledBefore := range []bool{true, false} {
			repo := fmt.Sprint("library/", pulledBefore)
			doc := m.pushUntyped(repo, repo)
			_, err := m.Hub.PutManifest(hostile, "latest", oci.MediaTypeOCIIndex, doc.Raw)
			testfarm.NoError(m.T, err)

			if pulledBefore {
				m.wantType(oci.MediaTypeDockerManifest, repo, doc.Digest.String(), m.Nodes...)
			}
			m.wantType(oci.MediaTypeOCIIndex, hostile, doc.Digest.String(), m.Nodes...)
			m.wantType(oci.MediaTypeDockerManifest, repo, doc.Digest.String(), m.Agent, m.Server)
			m.wantType(oci.MediaTypeDockerManifest, repo, "latest", m.Agent, m.Server)
		}
	})
}

// A hosted repository and an upstream repository can serve the same manifest bytes with different media types.
func TestMediaTypeMayDifferInHostedAndUpstreamRepos(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		for _, pulledBefore := range []bool{true, false} {
			repo := fmt.Sprint("library/", pulledBefore)
			doc := m.pushUntyped(repo, repo)
			h := testfarm.HostedAt(m.T, m.Server, repo)
			if pulledBefore {
				m.wantType(oci.MediaTypeDockerManifest, repo, "latest", m.Nodes...)
			}

			h.Blob([]byte("{}"))
			h.Put(doc, "latest")
			for _, reference := range []string{"latest", doc.Digest.String()} {
				m.wantType(oci.MediaTypeDockerManifest, repo, reference, m.Agent, m.Server)
				m.wantType(oci.MediaTypeOCIManifest, h.Name, reference, m.Agent, m.Server)
			}
		}
	})
}

// A manifest must be served with the upstream's media type, even if its bytes were first cached as a blob.
func TestMediaTypePreservedIfManifestCachedAsBlob(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		doc := m.pushUntyped(testfarm.OpenRepo, "")
		_, err := m.Hub.PutBlob("library/hostile", doc.Raw)
		testfarm.NoError(m.T, err)
		testfarm.PullAt(m.T, "library/hostile", doc.Digest, m.Nodes...)
		testfarm.StatusOf(m.T, m.Agent, http.MethodHead, testfarm.OpenRepo+"/manifests/latest", testfarm.AcceptAll...)

		end := m.failUpstream(http.StatusTooManyRequests)
		m.wantType(oci.MediaTypeDockerManifest, testfarm.OpenRepo, doc.Digest.String(), m.Agent, m.Server)

		end()
		m.wantType(oci.MediaTypeDockerManifest, testfarm.OpenRepo, "latest", m.Agent, m.Server)
	})
}
