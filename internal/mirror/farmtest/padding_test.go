package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A client that lists a private layer in a public manifest gets a 404 for that layer. The response time must not reveal
// whether or where the layer is cached (P6).
func TestRejectionTimeDoesNotRevealCachedLayers(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		t := m.T
		r := putRelease(t, m.Farm, testfarm.AppRepo, []byte("public"))

		for _, user := range []string{"", "bob"} {
			header := testfarm.BearerOf(t, m.Farm, user, r.repo)

			for place, c := range map[string]struct {
				content string // makes the layer unique
				holders []*testfarm.Node
			}{
				"no node":       {"no node", nil},
				"a peer":        {"a peer", []*testfarm.Node{m.Server}},
				"the same node": {"this node", []*testfarm.Node{m.Agent}},
			} {
				data := fmt.Append(nil, "secret ", user, c.content)
				for m.Owner(testfarm.Sum256(data)) != m.Server {
					data = append(data, '.')
				}
				secret := testfarm.PutData(t, m.Farm, testfarm.SecretRepo, data)
				m.Want(http.StatusOK, "alice", "blobs/"+secret.String(), c.holders...)

				r.manifest = testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{
					"config": r.blobs[0],
					"layers": []oci.Descriptor{{MediaType: "a/b", Digest: secret, Size: int64(len(data))}},
				})
				r.makeLatest(t, m.Farm)
				testfarm.GetManifest(t, m.Agent, r.repo+"/manifests/"+r.manifest.Digest.String())

				got := m.Agent.Request(t.Context(), http.MethodGet, r.repo+"/blobs/"+secret.String(), header...)
				if got.Status != http.StatusNotFound || got.Took.Round(time.Millisecond) != 100*time.Millisecond {
					t.Errorf("GET as %q of a layer cached on %s = %d after %v; want 404 after 100ms",
						user, place, got.Status, got.Took)
				}
			}
		}
	})
}
