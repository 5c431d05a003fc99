package farmtest

import (
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/testfarm"
)

// Like a registry, the farm returns 404 if a manifest is requested as a blob, or a blob as a manifest.
func TestManifestsAndBlobsAreNotInterchangeable(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 7300, "library/kinds", "latest", 4000)

		for range 2 { // the second round is served from the caches
			for _, n := range f.Nodes {
				testfarm.GetManifest(t, n, "library/kinds/manifests/latest")
				testfarm.GetManifest(t, n, "library/kinds/manifests/"+i.Digest.String())
				if err := n.Pull(t.Context(), "library/kinds", i.Config.Digest); err != nil {
					t.Fatal(err)
				}

				for _, path := range []string{"blobs/" + i.Digest.String(), "manifests/" + i.Config.Digest.String()} {
					for _, method := range []string{http.MethodHead, http.MethodGet} {
						r := n.Request(t.Context(), method, "library/kinds/"+path, testfarm.AcceptAll...)
						if r.Status != http.StatusNotFound {
							t.Errorf("%s %s at %s = %d, %q; want 404",
								method, path, n.ID(), r.Status, r.Body)
						}
					}
				}
			}
		}
	})
}
