package farmtest

import (
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// Pinning reports whether an image needs credentials, but must not make nodes ask clients to authenticate.
func TestChallengeNotEnabledByPinningPrivateImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, true, func(_ int, c *node.Config) { share(t, c, "shared/*") })
		f.SettleCatalog(f.Nodes...)
		f.Hub.SetReaders("shared/app", testfarm.FarmUser)

		for i, repo := range []string{testfarm.OpenRepo, "shared/app", testfarm.SecretRepo} {
			testfarm.PutImage(t, f, uint64(2701+i), repo, "1", 2048)
			got := testfarm.RunImageCommand(t, f, imageapi.SetPin, repo+":1", imageapi.Request{}).Images[0]
			if want := repo == testfarm.SecretRepo; got.Private != want {
				t.Errorf("SetPin(%s) = %+v; want Private=%t", repo, got, want)
			}
		}

		if r := f.Nodes[0].Request(t.Context(), http.MethodGet, ""); r.Status != http.StatusOK {
			t.Errorf("GET /v2/ = %d; want 200", r.Status)
		}
	})
}

// A request for a hosted image is treated as anonymous if it carries a Docker Hub token.
func TestHostedRepoIgnoresUpstreamToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		n := f.Nodes[0]
		testfarm.SetUser(t, f, n, "alice", "a")
		testfarm.SetPermissions(t, f, `rules:
- {match: "*", who: alice, allow: [read, write]}
- {match: farm.internal/open/*, who: anonymous, allow: read}`)

		for path, want := range map[string]int{"open/app": http.StatusOK, "closed/app": http.StatusUnauthorized} {
			if got := testfarm.PushAs(t, n, "alice", "a", path); got != http.StatusCreated {
				t.Fatalf("push to %s = %d; want 201", path, got)
			}
			blob := "farm.internal/" + path + "/blobs/" + oci.FromBytes(oci.SHA256, []byte("a blob of "+path)).String()
			got := n.Request(t.Context(), http.MethodGet, blob, "Authorization", "Bearer of.the.hub").Status
			if got != want {
				t.Errorf("GET of a blob in %s with an upstream token = %d; want %d", path, got, want)
			}
		}
	})
}
