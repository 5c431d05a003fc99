package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/opencontainers/go-digest"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// pulled pulls an image through a node as alice.
func pulled(t *testing.T, f *testfarm.Farm, n *testfarm.Node, i *images.Image) {
	t.Helper()
	alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
	for _, c := range allWays(nameForms["as dockerd"], testfarm.SecretRepo, i) {
		if r := n.Request(t.Context(), c.method, c.path, append(alice, c.header...)...); r.Status != c.want {
			t.Fatalf("%s %s as alice = %d %.200s; want %d", c.method, c.path, r.Status, r.Body, c.want)
		}
	}
}

// This test requests cached private content through other repositories, under all names (P6).
func TestKnowingADigestIsNoRight(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		hidden := testfarm.PutImage(t, f, 4300, testfarm.SecretRepo, "latest", 1<<20)
		testfarm.PutImage(t, f, 4301, testfarm.OpenRepo, "latest", 3000)
		pulled(t, f, f.Nodes[0], hidden)
		for at, n := range f.Nodes {
			if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest",
				testfarm.AcceptAll...); got != http.StatusOK {
				t.Fatalf("the open repository at node %d = %d", at, got)
			}
			for form, path := range nameForms {
				for _, rest := range []string{
					"blobs/" + hidden.Layers[0].Digest.String(), "blobs/" + hidden.Config.Digest.String(),
					"manifests/" + hidden.Digest.String(),
				} {
					for _, method := range []string{http.MethodGet, http.MethodHead} {
						if got := testfarm.StatusOf(t, n, method, path(testfarm.OpenRepo, rest),
							testfarm.AcceptAll...); got != http.StatusNotFound {
							t.Errorf("%s of a private digest through a public repository at node %d %s = %d; want 404",
								method, at, form, got)
						}
					}
					if got := testfarm.StatusOf(t, n, http.MethodGet, path(testfarm.OpenRepo, rest), "Range",
						"bytes=0-9"); got != http.StatusNotFound {
						t.Errorf("range of a private digest through a public repository at node %d %s = %d; want 404",
							at, form, got)
					}
				}
			}
		}
	})
}

// A public manifest lists a private layer.
func TestAManifestGivesNoRightToWhatItNames(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		hidden := testfarm.PutImage(t, f, 4400, testfarm.SecretRepo, "latest", 1<<20)
		pulled(t, f, f.Nodes[0], hidden)
		if _, err := f.Hub.PutManifest(testfarm.OpenRepo, "hostile", hidden.MediaType, hidden.Raw); err != nil {
			t.Fatal(err)
		}
		for at, n := range f.Nodes {
			if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/hostile",
				testfarm.AcceptAll...); got != http.StatusOK {
				t.Errorf("the hostile manifest at node %d = %d; want 200, it is public", at, got)
			}
			for _, b := range hidden.Blobs() {
				for _, method := range []string{http.MethodHead, http.MethodGet} {
					if got := testfarm.StatusOf(t, n, method,
						testfarm.OpenRepo+"/blobs/"+b.Digest.String()); got != http.StatusNotFound {
						t.Errorf("%s of a private blob that a public manifest names at node %d = %d; want 404",
							method, at, got)
					}
				}
			}
		}
	})
}

// A blob belongs to a public and to a private repository. The repository in the request decides who may read it.
func TestABlobOfTwoRepositoriesIsReadThroughTheOneThatIsOpen(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		shared := testfarm.PutImage(t, f, 4500, testfarm.SecretRepo, "latest", 1<<20)
		if err := shared.AddTo(f.Hub, testfarm.OpenRepo, "latest"); err != nil {
			t.Fatal(err)
		}
		pulled(t, f, f.Nodes[0], shared)
		for at, n := range f.Nodes {
			for _, rest := range []string{
				"blobs/" + shared.Layers[0].Digest.String(), "manifests/" + shared.Digest.String(), "manifests/latest",
			} {
				if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/"+rest,
					testfarm.AcceptAll...); got != http.StatusOK {
					t.Errorf("GET %s through the public repository at node %d = %d; want 200", rest, at, got)
				}
				if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+"/"+rest,
					testfarm.AcceptAll...); got != http.StatusUnauthorized {
					t.Errorf("GET %s through the private repository at node %d = %d; want 401", rest, at, got)
				}
			}
		}
		if got := testfarm.UpstreamBytes(f, shared.Layers[0].Digest); got != 1<<20 &&
			got > shared.Layers[0].Size+1<<20 {
			t.Errorf("%d bytes of a blob of %d crossed", got, shared.Layers[0].Size)
		}
	})
}

// The permission must end on every node within the time for which it is cached.
func TestARightThatTheUpstreamTakesBackEnds(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true,
			func(_ int, c *node.Config) { remember(c, testfarm.PermissionTTL, time.Hour) })
		hidden := testfarm.PutImage(t, f, 4600, testfarm.SecretRepo, "latest", 1<<20)
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		paths := []string{
			"/manifests/latest", "/manifests/" + hidden.Digest.String(), "/blobs/" + hidden.Layers[0].Digest.String(),
		}
		for _, n := range f.Nodes {
			pulled(t, f, n, hidden)
		}
		f.Hub.SetReaders(testfarm.SecretRepo, testfarm.FarmUser)
		f.Hub.RevokeTokens()
		for at, n := range f.Nodes {
			f.Eventually("the end of alice's right", func() bool {
				return testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+paths[0],
					append(alice, testfarm.AcceptAll...)...) == http.StatusUnauthorized
			})
			for _, path := range paths {
				if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+path,
					append(alice, testfarm.AcceptAll...)...); got != http.StatusUnauthorized {
					t.Errorf("GET %s at node %d after alice's right has ended = %d; want 401", path, at, got)
				}
			}
		}
	})
}

// The farm notices the change with the next request for a tag. Layers that were public stay so for up to an hour.
func TestARepositoryThatBecomesPrivateIsPrivateHere(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		i := testfarm.PutImage(t, f, 4650, testfarm.OpenRepo, "latest", 1<<20)
		blob := testfarm.OpenRepo + "/blobs/" + i.Layers[0].Digest.String()
		for _, n := range f.Nodes {
			if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest",
				testfarm.AcceptAll...); got != http.StatusOK {
				t.Fatalf("GET of a public tag = %d", got)
			}
			if got := testfarm.StatusOf(t, n, http.MethodGet, blob); got != http.StatusOK {
				t.Fatalf("GET of a public blob = %d", got)
			}
		}
		f.Hub.SetReaders(testfarm.OpenRepo, "alice")
		f.Hub.RevokeTokens()
		for _, n := range f.Nodes {
			f.Eventually("the repository's becoming private", func() bool {
				return testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest",
					testfarm.AcceptAll...) == http.StatusUnauthorized
			})
		}
	})
}

// New content of the repository must not even be in the response to the request with which the farm notices the change.
func TestWhatComesAfterARepositoryBecamePrivateIsGivenToNobody(t *testing.T) {
	t.Parallel()
	for name, path := range map[string]func(i *images.Image) string{
		"by tag":      func(*images.Image) string { return "/manifests/latest" },
		"by digest":   func(i *images.Image) string { return "/manifests/" + i.Digest.String() },
		"a layer":     func(i *images.Image) string { return "/blobs/" + i.Layers[0].Digest.String() },
		"a small one": func(i *images.Image) string { return "/blobs/" + i.Config.Digest.String() },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.PrivateFarm(t, 2, true, nil)
				testfarm.PutImage(t, f, 4690, testfarm.OpenRepo, "latest", 1<<20)
				for _, n := range f.Nodes {
					if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest",
						testfarm.AcceptAll...); got != http.StatusOK {
						t.Fatalf("GET of a public tag = %d", got)
					}
				}
				f.Hub.SetReaders(testfarm.OpenRepo, "alice", testfarm.FarmUser)
				f.Hub.RevokeTokens()
				fresh := testfarm.PutImage(t, f, 4691, testfarm.OpenRepo, "latest", 1<<20)
				for at, n := range f.Nodes {
					for range 2 {
						r := n.Request(t.Context(), http.MethodGet, testfarm.OpenRepo+path(fresh),
							testfarm.AcceptAll...)
						if r.Status == http.StatusOK &&
							(name != "by tag" || r.Header.Get("Docker-Content-Digest") == fresh.Digest.String()) {
							t.Errorf("GET of what came after the repository became private at node %d = 200; want 401",
								at)
						}
					}
				}
			})
		})
	}
}

// The upstream answers 404 for private repositories. The farm must answer the same, not 401.
func TestWhatAnUpstreamHidesIsHiddenHere(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarmAt(t, hub.Config{Hide: true}, 3, true, nil)
		hidden := testfarm.PutImage(t, f, 4670, testfarm.SecretRepo, "latest", 1<<20)
		alice, bob := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo),
			testfarm.BearerOf(t, f, "bob", testfarm.SecretRepo)
		for at, n := range f.Nodes {
			for _, c := range allWays(nameForms["as dockerd"], testfarm.SecretRepo, hidden) {
				for who, credential := range map[string][]string{"nobody": nil, "bob": bob} {
					if r := n.Request(t.Context(), c.method, c.path,
						append(credential, c.header...)...); r.Status != http.StatusNotFound {
						t.Errorf("%s %s as %s at node %d = %d %.100s; want 404, as the upstream says",
							c.method, c.path, who, at, r.Status, r.Body)
					}
				}
				if r := n.Request(t.Context(), c.method, c.path, append(alice, c.header...)...); r.Status != c.want {
					t.Errorf("%s %s as alice at node %d = %d %.100s; want %d",
						c.method, c.path, at, r.Status, r.Body, c.want)
				}
			}
		}
	})
}

// The farm notices the change soon after it has refused a client.
func TestARepositoryThatBecomesPublicIsPublicHere(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		hidden := testfarm.PutImage(t, f, 4660, testfarm.SecretRepo, "latest", 1<<20)
		for _, n := range f.Nodes {
			pulled(t, f, n, hidden)
			if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+"/manifests/latest",
				testfarm.AcceptAll...); got != http.StatusUnauthorized {
				t.Fatalf("GET of a private tag as nobody = %d", got)
			}
		}
		f.Hub.SetPublic(testfarm.SecretRepo)
		for _, n := range f.Nodes {
			f.Eventually("the repository's becoming public", func() bool {
				return testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+"/manifests/latest",
					testfarm.AcceptAll...) == http.StatusOK
			})
			f.Eventually("its blob's becoming public", func() bool { // an answer from before may come in between
				return testfarm.StatusOf(t, n, http.MethodGet,
					testfarm.SecretRepo+"/blobs/"+hidden.Layers[0].Digest.String()) == http.StatusOK
			})
		}
	})
}

// While the upstream is down, a cached permission is valid for a limited time. Clients without one are refused.
func TestWithoutTheUpstreamARightLastsForItsTime(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const stale = 4 * time.Second
		f := testfarm.PrivateFarm(t, 2, true,
			func(_ int, c *node.Config) { remember(c, testfarm.PermissionTTL, stale) })
		hidden := testfarm.PutImage(t, f, 4700, testfarm.SecretRepo, "latest", 1<<20)
		n := f.Nodes[0]
		pulled(t, f, n, hidden)
		seen := time.Now() // before the upstream gives the permission
		alice, bob := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo),
			testfarm.BearerOf(t, f, "bob", testfarm.SecretRepo)
		blob := testfarm.SecretRepo + "/blobs/" + hidden.Layers[0].Digest.String()
		if got := testfarm.StatusOf(t, n, http.MethodGet, blob, alice...); got != http.StatusOK {
			t.Fatalf("GET as alice = %d", got)
		}
		f.Hub.MustFault(hub.Fault{Do: hub.Down})
		time.Sleep(2 * testfarm.PermissionTTL) // until what is remembered is no longer fresh
		if got := testfarm.StatusOf(t, n, http.MethodGet, blob, alice...); got != http.StatusOK &&
			time.Since(seen) < stale {
			t.Errorf("GET as alice with the upstream down = %d; want 200 for %v", got, stale)
		}
		for who, credential := range map[string][]string{"nobody": nil, "bob": bob} {
			if got := testfarm.StatusOf(t, n, http.MethodGet, blob, credential...); got == http.StatusOK {
				t.Errorf("GET as %s with the upstream down = 200", who)
			}
		}
		f.Eventually("the end of a right that cannot be checked", func() bool {
			return testfarm.StatusOf(t, n, http.MethodGet, blob, alice...) == http.StatusServiceUnavailable
		})
		if time.Since(seen) < stale {
			t.Errorf("a right ended after %v; want %v", time.Since(seen), stale)
		}
		if n.Metric("p2pd_mirror_stale_permissions_total") == 0 {
			t.Error("no answer was counted as given on a remembered right")
		}
	})
}

// A mount would make private content readable for everybody who may read the hosted repository.
func TestNothingOfAnUpstreamIsMountedIntoAHostedRepository(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		f.SettleCatalog(f.Nodes...)
		hidden := testfarm.PutImage(t, f, 4800, testfarm.SecretRepo, "latest", 1<<20)
		pulled(t, f, f.Nodes[0], hidden)
		d := hidden.Layers[0].Digest
		for at, n := range f.Nodes {
			for _, query := range []string{
				"", "&from=" + testfarm.SecretRepo, "&from=docker.io/" + testfarm.SecretRepo, "&from=farm.internal/" +
					testfarm.SecretRepo,
				"&from=farm.internal/mine/app",
			} {
				path := "farm.internal/mine/app/blobs/uploads/?mount=" + d.String() + query
				if r := n.Request(t.Context(), http.MethodPost, path); r.Status != http.StatusAccepted {
					t.Errorf("POST %s at node %d = %d %.200s; want 202, an upload", path, at, r.Status, r.Body)
				}
			}
			if got := testfarm.StatusOf(t, n, http.MethodGet,
				"farm.internal/mine/app/blobs/"+d.String()); got != http.StatusNotFound {
				t.Errorf("GET of a private blob through a hosted repository at node %d = %d; want 404", at, got)
			}
		}
	})
}

// remember sets how long permissions are cached, and how much longer they are valid while the upstream is down.
func remember(c *node.Config, ttl, stale time.Duration) {
	u := c.Mirror.Upstreams[oci.DockerHub]
	u.AuthTTL = ttl
	u.AuthStaleTTL = stale
	c.Mirror.Upstreams[oci.DockerHub] = u
}

// TestARefusalDoesNotTellWhetherTheContentIsCached compares the times of refusals for cached blobs and for blobs that
// do not exist. A client must not be able to tell them apart (P6).
func TestARefusalDoesNotTellWhetherTheContentIsCached(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		hidden := testfarm.PutImage(t, f, 4900, testfarm.SecretRepo, "latest", 1<<20)
		testfarm.PutImage(t, f, 4901, testfarm.OpenRepo, "latest", 3000)
		n := f.Nodes[0]
		pulled(t, f, n, hidden)
		testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest", testfarm.AcceptAll...)
		for _, repo := range []string{testfarm.SecretRepo, testfarm.OpenRepo} {
			for i := range 20 {
				absent := refusalTime(t, n, repo+"/blobs/"+digest.FromString(fmt.Sprint(repo, i)).String())
				cached := refusalTime(t, n, repo+"/blobs/"+hidden.Layers[0].Digest.String())
				// The constant delay must also cover the time for CPU and disk, which the virtual clock does not show.
				if cached != absent || cached < 100*time.Millisecond {
					t.Errorf("refusals through %s take %v for a cached blob and %v for an absent one; "+
						"want the same, and at least 100 ms", repo, cached, absent)
				}
			}
		}
	})
}

// refusalTime returns how long the response took, in seconds.
func refusalTime(t *testing.T, n *testfarm.Node, path string) time.Duration {
	r := n.Request(t.Context(), http.MethodGet, path)
	if r.Status != http.StatusNotFound && r.Status != http.StatusUnauthorized {
		t.Errorf("GET %s = %d; want a refusal", path, r.Status)
	}
	return r.Took
}
