package farmtest

import (
	"bytes"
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

// pullAsAlice pulls an image through a node as alice.
func pullAsAlice(t *testing.T, f *testfarm.Farm, n *testfarm.Node, i *images.Image) {
	t.Helper()
	alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
	for _, c := range imageRequests(nameForms["as dockerd"], testfarm.SecretRepo, i) {
		if r := n.Request(t.Context(), c.method, c.path, append(alice, c.header...)...); r.Status != c.want {
			t.Fatalf("%s %s as alice = %d %.200s; want %d", c.method, c.path, r.Status, r.Body, c.want)
		}
	}
}

// Knowing a digest must not let a client read cached private content through a public repository, whichever form of
// the repository name it uses (P6).
func TestPrivateDigestNotServedViaPublicRepo(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		hidden := testfarm.PutImage(t, f, 4300, testfarm.SecretRepo, "latest", 1<<20)
		testfarm.PutImage(t, f, 4301, testfarm.OpenRepo, "latest", 3000)
		pullAsAlice(t, f, f.Nodes[0], hidden)

		for at, n := range f.Nodes {
			got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest", testfarm.AcceptAll...)
			if got != http.StatusOK {
				t.Fatalf("GET of a public tag at node %d = %d; want 200", at, got)
			}

			for form, path := range nameForms {
				for _, rest := range []string{
					"blobs/" + hidden.Layers[0].Digest.String(), "blobs/" + hidden.Config.Digest.String(),
					"manifests/" + hidden.Digest.String(),
				} {
					for _, method := range []string{http.MethodGet, http.MethodHead} {
						got := testfarm.StatusOf(t, n, method, path(testfarm.OpenRepo, rest), testfarm.AcceptAll...)
						if got != http.StatusNotFound {
							t.Errorf("%s of a private digest through a public repository at node %d %s = %d; want 404",
								method, at, form, got)
						}
					}

					got := testfarm.StatusOf(t, n, http.MethodGet, path(testfarm.OpenRepo, rest), "Range", "bytes=0-9")
					if got != http.StatusNotFound {
						t.Errorf("range GET of a private digest via a public repository at node %d %s = %d; want 404",
							at, form, got)
					}
				}
			}
		}
	})
}

// A public manifest that lists private blobs must not grant access to them.
func TestPrivateBlobNotExposedByPublicManifest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		hidden := testfarm.PutImage(t, f, 4400, testfarm.SecretRepo, "latest", 1<<20)
		pullAsAlice(t, f, f.Nodes[0], hidden)
		if _, err := f.Hub.PutManifest(testfarm.OpenRepo, "hostile", hidden.MediaType, hidden.Raw); err != nil {
			t.Fatal(err)
		}

		for at, n := range f.Nodes {
			got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/hostile",
				testfarm.AcceptAll...)
			if got != http.StatusOK {
				t.Errorf("GET of the attacker's public manifest at node %d = %d; want 200", at, got)
			}

			for _, b := range hidden.Blobs() {
				for _, method := range []string{http.MethodHead, http.MethodGet} {
					got := testfarm.StatusOf(t, n, method, testfarm.OpenRepo+"/blobs/"+b.Digest.String())
					if got != http.StatusNotFound {
						t.Errorf("%s of a private blob listed in a public manifest at node %d = %d; want 404",
							method, at, got)
					}
				}
			}
		}
	})
}

// If a blob belongs to both a public and a private repository, the repository in the request determines access.
func TestAccessDependsOnRequestedRepo(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		shared := testfarm.PutImage(t, f, 4500, testfarm.SecretRepo, "latest", 1<<20)
		if err := shared.AddTo(f.Hub, testfarm.OpenRepo, "latest"); err != nil {
			t.Fatal(err)
		}
		pullAsAlice(t, f, f.Nodes[0], shared)

		for at, n := range f.Nodes {
			for _, rest := range []string{
				"blobs/" + shared.Layers[0].Digest.String(), "manifests/" + shared.Digest.String(), "manifests/latest",
			} {
				got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/"+rest, testfarm.AcceptAll...)
				if got != http.StatusOK {
					t.Errorf("GET %s through the public repository at node %d = %d; want 200", rest, at, got)
				}

				got = testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+"/"+rest, testfarm.AcceptAll...)
				if got != http.StatusUnauthorized {
					t.Errorf("GET %s through the private repository at node %d = %d; want 401", rest, at, got)
				}
			}
		}

		got := testfarm.UpstreamBytes(f, shared.Layers[0].Digest)
		if got >= 2*shared.Layers[0].Size {
			t.Errorf("upstream sent %d bytes of a %d-byte blob; want less than two copies", got, shared.Layers[0].Size)
		}
	})
}

// After the upstream revokes a user's access, every node denies that user once the cached permission expires.
func TestAccessRevocationReachesAllNodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true,
			func(_ int, c *node.Config) { setAuthTTLs(c, testfarm.PermissionTTL, time.Hour) })
		hidden := testfarm.PutImage(t, f, 4600, testfarm.SecretRepo, "latest", 1<<20)
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		paths := []string{
			"/manifests/latest", "/manifests/" + hidden.Digest.String(), "/blobs/" + hidden.Layers[0].Digest.String(),
		}

		for _, n := range f.Nodes {
			for _, path := range paths {
				got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+path,
					append(alice, testfarm.AcceptAll...)...)
				if got != http.StatusOK {
					t.Fatalf("GET %s at %s as alice = %d; want 200", path, n.Name(), got)
				}
			}
		}

		f.Hub.SetReaders(testfarm.SecretRepo, testfarm.FarmUser)
		f.Hub.RevokeTokens()
		time.Sleep(2 * testfarm.PermissionTTL)

		for at, n := range f.Nodes {
			for _, path := range paths {
				got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+path,
					append(alice, testfarm.AcceptAll...)...)
				if got != http.StatusUnauthorized {
					t.Errorf("GET %s at node %d after revoking alice's access = %d; want 401", path, at, got)
				}
			}
		}
	})
}

// The farm detects on the next tag lookup that a repository has become private.
func TestNewlyPrivateRepoDeniesTags(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		i := testfarm.PutImage(t, f, 4650, testfarm.OpenRepo, "latest", 1<<20)
		blob := testfarm.OpenRepo + "/blobs/" + i.Layers[0].Digest.String()

		for _, n := range f.Nodes {
			got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest", testfarm.AcceptAll...)
			if got != http.StatusOK {
				t.Fatalf("GET of a public tag = %d; want 200", got)
			}
			if got := testfarm.StatusOf(t, n, http.MethodGet, blob); got != http.StatusOK {
				t.Fatalf("GET of a public blob = %d; want 200", got)
			}
		}

		f.Hub.SetReaders(testfarm.OpenRepo, "alice")
		f.Hub.RevokeTokens()
		for _, n := range f.Nodes {
			f.Eventually("the tag to become private", func() bool {
				return testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest",
					testfarm.AcceptAll...) == http.StatusUnauthorized
			})
		}
	})
}

// Content that is pushed after a repository becomes private must never be served anonymously, even if the farm has
// not detected the change yet.
func TestNewlyPrivateRepoDeniesNewContent(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		path        func(i *images.Image) string
		mayServeOld bool // the node may respond with the old, public manifest
	}{
		"tag":    {path: func(*images.Image) string { return "/manifests/latest" }, mayServeOld: true},
		"digest": {path: func(i *images.Image) string { return "/manifests/" + i.Digest.String() }},
		"layer":  {path: func(i *images.Image) string { return "/blobs/" + i.Layers[0].Digest.String() }},
		"config": {path: func(i *images.Image) string { return "/blobs/" + i.Config.Digest.String() }},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.PrivateFarm(t, 2, true, nil)
				old := testfarm.PutImage(t, f, 4690, testfarm.OpenRepo, "latest", 1<<20)
				for _, n := range f.Nodes {
					got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest",
						testfarm.AcceptAll...)
					if got != http.StatusOK {
						t.Fatalf("GET of a public tag = %d; want 200", got)
					}
				}

				f.Hub.SetReaders(testfarm.OpenRepo, "alice", testfarm.FarmUser)
				f.Hub.RevokeTokens()
				fresh := testfarm.PutImage(t, f, 4691, testfarm.OpenRepo, "latest", 1<<20)

				for at, n := range f.Nodes {
					for range 2 {
						r := n.Request(t.Context(), http.MethodGet, testfarm.OpenRepo+c.path(fresh),
							testfarm.AcceptAll...)
						servedOld := c.mayServeOld && r.Status == http.StatusOK && bytes.Equal(r.Body, old.Raw)
						if r.Status != http.StatusUnauthorized && !servedOld {
							t.Errorf("anonymous GET of new private content at node %d = %d, %v; want 401",
								at, r.Status, r.Err)
						}
					}
				}
			})
		})
	}
}

// If the upstream hides private repositories behind a 404, the farm must also return 404 instead of 401.
func TestHiddenRepoReturns404(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarmAt(t, hub.Config{Hide: true}, 3, true, nil)
		hidden := testfarm.PutImage(t, f, 4670, testfarm.SecretRepo, "latest", 1<<20)
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		bob := testfarm.BearerOf(t, f, "bob", testfarm.SecretRepo)

		for at, n := range f.Nodes {
			for _, c := range imageRequests(nameForms["as dockerd"], testfarm.SecretRepo, hidden) {
				for who, credential := range map[string][]string{"anonymous": nil, "bob": bob} {
					r := n.Request(t.Context(), c.method, c.path, append(credential, c.header...)...)
					if r.Status != http.StatusNotFound {
						t.Errorf("%s %s as %s at node %d = %d %.100s; want 404",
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

// The farm detects that a repository has become public, even if it has recently denied access to it.
func TestNewlyPublicRepoAllowsAnonymousPulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		hidden := testfarm.PutImage(t, f, 4660, testfarm.SecretRepo, "latest", 1<<20)

		for _, n := range f.Nodes {
			pullAsAlice(t, f, n, hidden)
			got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+"/manifests/latest",
				testfarm.AcceptAll...)
			if got != http.StatusUnauthorized {
				t.Fatalf("anonymous GET of a private tag = %d; want 401", got)
			}
		}

		f.Hub.SetPublic(testfarm.SecretRepo)
		for _, n := range f.Nodes {
			f.Eventually("the tag to become public", func() bool {
				return testfarm.StatusOf(t, n, http.MethodGet, testfarm.SecretRepo+"/manifests/latest",
					testfarm.AcceptAll...) == http.StatusOK
			})
			f.Eventually("the blob to become public", func() bool { // an earlier denial may still be cached
				return testfarm.StatusOf(t, n, http.MethodGet,
					testfarm.SecretRepo+"/blobs/"+hidden.Layers[0].Digest.String()) == http.StatusOK
			})
		}
	})
}

// While the upstream is down, a cached permission stays valid for a limited time. Clients without one are rejected.
func TestOutageExtendsCachedPermission(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const stale = 4 * time.Second
		f := testfarm.PrivateFarm(t, 2, true,
			func(_ int, c *node.Config) { setAuthTTLs(c, testfarm.PermissionTTL, stale) })
		hidden := testfarm.PutImage(t, f, 4700, testfarm.SecretRepo, "latest", 1<<20)
		n := f.Nodes[0]
		pullAsAlice(t, f, n, hidden)

		start := time.Now() // taken before the upstream grants the permission
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		bob := testfarm.BearerOf(t, f, "bob", testfarm.SecretRepo)
		blob := testfarm.SecretRepo + "/blobs/" + hidden.Layers[0].Digest.String()
		if got := testfarm.StatusOf(t, n, http.MethodGet, blob, alice...); got != http.StatusOK {
			t.Fatalf("GET as alice = %d; want 200", got)
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Down})
		time.Sleep(2 * testfarm.PermissionTTL) // let the cached permission become stale
		got := testfarm.StatusOf(t, n, http.MethodGet, blob, alice...)
		if got != http.StatusOK && time.Since(start) < stale {
			t.Errorf("GET as alice with the upstream down = %d; want 200 during the %v grace period", got, stale)
		}

		for who, credential := range map[string][]string{"anonymous": nil, "bob": bob} {
			if got := testfarm.StatusOf(t, n, http.MethodGet, blob, credential...); got == http.StatusOK {
				t.Errorf("GET as %s with the upstream down = 200; want an error status", who)
			}
		}

		f.Eventually("the stale permission to expire", func() bool {
			return testfarm.StatusOf(t, n, http.MethodGet, blob, alice...) == http.StatusServiceUnavailable
		})
		if time.Since(start) < stale {
			t.Errorf("permission expired after %v; want at least %v", time.Since(start), stale)
		}

		if n.Metric("p2pd_mirror_stale_permissions_total") == 0 {
			t.Error("p2pd_mirror_stale_permissions_total = 0; want at least 1")
		}
	})
}

// A client cannot mount a cached private blob into a hosted repository, because that would expose the blob to all of
// the repository's readers.
func TestPrivateBlobCannotBeMounted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		f.SettleCatalog(f.Nodes...)
		hidden := testfarm.PutImage(t, f, 4800, testfarm.SecretRepo, "latest", 1<<20)
		pullAsAlice(t, f, f.Nodes[0], hidden)

		d := hidden.Layers[0].Digest
		for at, n := range f.Nodes {
			for _, query := range []string{
				"",
				"&from=" + testfarm.SecretRepo,
				"&from=docker.io/" + testfarm.SecretRepo,
				"&from=farm.internal/" + testfarm.SecretRepo,
				"&from=farm.internal/mine/app",
			} {
				path := "farm.internal/mine/app/blobs/uploads/?mount=" + d.String() + query
				if r := n.Request(t.Context(), http.MethodPost, path); r.Status != http.StatusAccepted {
					t.Errorf("POST %s at node %d = %d %.200s; want 202 (an upload instead of a mount)",
						path, at, r.Status, r.Body)
				}
			}

			got := testfarm.StatusOf(t, n, http.MethodGet, "farm.internal/mine/app/blobs/"+d.String())
			if got != http.StatusNotFound {
				t.Errorf("GET of a private blob through a hosted repository at node %d = %d; want 404", at, got)
			}
		}
	})
}

// setAuthTTLs sets how long permissions are cached, and how much longer they are valid while the upstream is down.
func setAuthTTLs(c *node.Config, ttl, stale time.Duration) {
	u := c.Mirror.Upstreams[oci.DockerHub]
	u.AuthTTL = ttl
	u.AuthStaleTTL = stale
	c.Mirror.Upstreams[oci.DockerHub] = u
}

// Rejecting a request must take equally long for a cached private blob and for a nonexistent blob, so that clients
// cannot tell them apart (P6).
func TestRejectionTimeDoesNotRevealBlobExistence(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		hidden := testfarm.PutImage(t, f, 4900, testfarm.SecretRepo, "latest", 1<<20)
		testfarm.PutImage(t, f, 4901, testfarm.OpenRepo, "latest", 3000)
		n := f.Nodes[0]
		pullAsAlice(t, f, n, hidden)
		testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/latest", testfarm.AcceptAll...)

		for _, repo := range []string{testfarm.SecretRepo, testfarm.OpenRepo} {
			for i := range 20 {
				absent := rejectionTime(t, n, repo+"/blobs/"+digest.FromString(fmt.Sprint(repo, i)).String())
				cached := rejectionTime(t, n, repo+"/blobs/"+hidden.Layers[0].Digest.String())
				// The fixed delay must also mask CPU and disk time, which the virtual clock does not measure.
				if cached != absent || cached < 100*time.Millisecond {
					t.Errorf("rejection in %s took %v for a cached blob and %v for a nonexistent blob; "+
						"want equal times of at least 100ms", repo, cached, absent)
				}
			}
		}
	})
}

// rejectionTime checks that an anonymous GET of path is rejected, and returns how long the request took.
func rejectionTime(t *testing.T, n *testfarm.Node, path string) time.Duration {
	r := n.Request(t.Context(), http.MethodGet, path)
	if r.Status != http.StatusNotFound && r.Status != http.StatusUnauthorized {
		t.Errorf("GET %s = %d; want 401 or 404", path, r.Status)
	}
	return r.Took
}

// During an outage, an agent serves the newest digest of a private tag that any host has pulled (P15).
func TestPrivateTagUsesNewestDigestDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.wantLatest(m.Push("latest", "older"), "alice", m.Agent)
		time.Sleep(testfarm.MirrorTagTTL)
		newer := m.Push("latest", "newer")
		m.wantLatest(newer, "alice", m.Server)

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(newer, "alice", m.Agent)
	})
}
