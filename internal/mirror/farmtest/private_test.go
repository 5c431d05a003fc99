package farmtest

import (
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// An imageRequest describes one request for a repository's content.
type imageRequest struct {
	name, method, path string
	header             []string
	want               int // expected status for an authorized client
}

// imageRequests returns one request of each kind for an image. form builds the request path from the repository name.
func imageRequests(form func(repo, rest string) string, repo string, i *images.Image) []imageRequest {
	manifest := i.Digest.String()
	layer := i.Layers[0].Digest.String()
	at := func(rest string) string { return form(repo, rest) }
	return []imageRequest{
		{"HEAD by tag", http.MethodHead, at("manifests/latest"), testfarm.AcceptAll, http.StatusOK},
		{"GET by tag", http.MethodGet, at("manifests/latest"), testfarm.AcceptAll, http.StatusOK},
		{"HEAD by digest", http.MethodHead, at("manifests/" + manifest), testfarm.AcceptAll, http.StatusOK},
		{"GET by digest", http.MethodGet, at("manifests/" + manifest), testfarm.AcceptAll, http.StatusOK},
		{"HEAD blob", http.MethodHead, at("blobs/" + layer), nil, http.StatusOK},
		{"GET blob", http.MethodGet, at("blobs/" + layer), nil, http.StatusOK},
		{"range", http.MethodGet, at("blobs/" + layer), []string{"Range", "bytes=5-20"}, http.StatusPartialContent},
		{"GET config", http.MethodGet, at("blobs/" + i.Config.Digest.String()), nil, http.StatusOK},
		{"tags", http.MethodGet, at("tags/list"), nil, http.StatusOK},
		{"referrers", http.MethodGet, at("referrers/" + manifest), nil, http.StatusOK},
	}
}

// nameForms maps each client to the request path format that it uses for Docker Hub repositories.
var nameForms = map[string]func(repo, rest string) string{
	"as dockerd":    func(repo, rest string) string { return repo + "/" + rest },
	"as podman":     func(repo, rest string) string { return "docker.io/" + repo + "/" + rest },
	"as containerd": func(repo, rest string) string { return repo + "/" + rest + "?ns=docker.io" },
	"as regctl":     func(repo, rest string) string { return repo + "/" + rest + "?ns=registry-1.docker.io" },
}

// wantUnauthorized checks that the response is a 401 with the upstream's Bearer challenge. Clients must never be asked
// for a password.
func wantUnauthorized(t *testing.T, who string, c imageRequest, r testfarm.Reply) {
	t.Helper()
	challenge := r.Header.Get("WWW-Authenticate")
	if r.Status != http.StatusUnauthorized || !strings.HasPrefix(challenge, "Bearer realm=") ||
		!strings.Contains(challenge, "repository:"+testfarm.SecretRepo+":pull") {
		t.Errorf("%s %s by client %s (%s) = %d %.100s with challenge %q; want 401 with the upstream's Bearer challenge",
			c.method, c.path, who, c.name, r.Status, r.Body, challenge)
	}
	if strings.Contains(strings.ToLower(challenge), "basic") {
		t.Errorf("%s %s by client %s returned challenge %q; want no Basic challenge", c.method, c.path, who, challenge)
	}
}

// checkPrivateAccess sends every kind of request in every path format, and checks that only alice is granted access.
func checkPrivateAccess(t *testing.T, f *testfarm.Farm, n *testfarm.Node, i *images.Image) {
	t.Helper()
	alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
	bob := testfarm.BearerOf(t, f, "bob", testfarm.SecretRepo)
	unauthorized := map[string][]string{
		"anonymous":         nil,
		"bob":               bob,
		"bob with password": {"Authorization", "Basic Ym9iOmItcGFzcw=="},
		"invalid token":     {"Authorization", "Bearer abcdef"},
	}

	for form, path := range nameForms {
		for _, c := range imageRequests(path, testfarm.SecretRepo, i) {
			for who, credential := range unauthorized {
				wantUnauthorized(t, who+" "+form, c,
					n.Request(t.Context(), c.method, c.path, append(credential, c.header...)...))
			}

			for who, credential := range map[string][]string{
				"alice":               alice,
				"alice with password": {"Authorization", "Basic YWxpY2U6YS1wYXNz"},
			} {
				r := n.Request(t.Context(), c.method, c.path, append(credential, c.header...)...)
				if r.Status != c.want || r.Err != nil {
					t.Errorf("%s %s as %s (%s) returned status %d, body %.200s, error %v; want status %d",
						c.method, c.path, who, c.name, r.Status, r.Body, r.Err, c.want)
				}
			}
		}
	}
}

// The farm serves private content only to clients that the upstream authorizes (P6).
func TestPrivateRepoRequiresAuthorization(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, credentials := range map[string]bool{"with farm credentials": true, "without farm credentials": false} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.PrivateFarm(t, 3, credentials, nil)
				i := testfarm.PutImage(t, f, 4000, testfarm.SecretRepo, "latest", 3<<20, 3000)

				for _, n := range f.Nodes {
					checkPrivateAccess(t, f, n, i)
				}

				for _, b := range i.Blobs() {
					limit := b.Size + min(b.Size-1, 2*mib)
					if got := testfarm.UpstreamBytes(f, b.Digest); got > limit {
						t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most %d", got, b.Size, limit)
					}
				}
			})
		})
	}
}

func TestPublicRepoAllowsAnyClient(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		i := testfarm.PutImage(t, f, 4100, testfarm.OpenRepo, "latest", 1<<20)

		for _, n := range f.Nodes {
			for who, credential := range map[string][]string{
				"anonymous":     nil,
				"bob":           testfarm.BearerOf(t, f, "bob", testfarm.OpenRepo),
				"invalid token": {"Authorization", "Bearer abcdef"},
			} {
				for form, path := range nameForms {
					for _, c := range imageRequests(path, testfarm.OpenRepo, i) {
						r := n.Request(t.Context(), c.method, c.path, append(credential, c.header...)...)
						if r.Status != c.want {
							t.Errorf("%s %s by client %s %s returned status %d, body %.200s; want status %d",
								c.method, c.path, who, form, r.Status, r.Body, c.want)
						}
					}
				}
			}
		}
	})
}

func TestSharedRepoAllowsAnonymousPulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, func(_ int, c *node.Config) { share(t, c, "team/*") })
		i := testfarm.PutImage(t, f, 4200, testfarm.SecretRepo, "latest", 1<<20)
		for _, n := range f.Nodes {
			for _, c := range imageRequests(nameForms["as dockerd"], testfarm.SecretRepo, i) {
				if r := n.Request(t.Context(), c.method, c.path, c.header...); r.Status != c.want {
					t.Errorf("anonymous %s %s in a shared repository = %d %.200s; want %d",
						c.method, c.path, r.Status, r.Body, c.want)
				}
			}
		}
	})
}

// share makes the farm share the repositories that match a pattern.
func share(t *testing.T, c *node.Config, pattern string) {
	t.Helper()
	p, err := auth.ParsePattern(pattern)
	if err != nil {
		t.Fatal(err)
	}
	u := c.Mirror.Upstreams[oci.DockerHub]
	u.Shared = append(u.Shared, p)
	c.Mirror.Upstreams[oci.DockerHub] = u
}

// If a repository is configured as shared but the farm cannot read it, each client's credentials determine access.
func TestSharedRepoFallsBackToClientCredentials(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, false, func(_ int, c *node.Config) { share(t, c, "*") })
		i := testfarm.PutImage(t, f, 4250, testfarm.SecretRepo, "latest", 1<<20)
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)

		for _, n := range f.Nodes {
			for _, c := range imageRequests(nameForms["as dockerd"], testfarm.SecretRepo, i) {
				if r := n.Request(t.Context(), c.method, c.path, append(alice, c.header...)...); r.Status != c.want {
					t.Errorf("%s %s as alice = %d %.200s; want %d", c.method, c.path, r.Status, r.Body, c.want)
				}
			}
		}

		for _, n := range f.Nodes { // the image is now cached, but must stay private
			for _, c := range imageRequests(nameForms["as dockerd"], testfarm.SecretRepo, i) {
				wantUnauthorized(t, "anonymous", c, n.Request(t.Context(), c.method, c.path, c.header...))
			}
		}
	})
}

// A layer that was cached from a public repository is not downloaded again when a client pulls it from a private
// repository that also contains it.
func TestPrivateImageReusesPublicLayer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, false, nil)
		i := testfarm.PutImage(t, f, 4900, testfarm.SecretRepo, "latest", 3<<20)
		if err := i.AddTo(f.Hub, testfarm.OpenRepo, "latest"); err != nil {
			t.Fatal(err)
		}

		layer := i.Layers[0]
		owner := f.Owner(oci.MustDigest(layer.Digest.String()))
		if err := owner.Pull(t.Context(), testfarm.OpenRepo, layer.Digest); err != nil {
			t.Fatal(err)
		}

		r := f.Others(owner)[0].Request(t.Context(), http.MethodGet,
			testfarm.SecretRepo+"/blobs/"+layer.Digest.String(),
			testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
		if r.Status != http.StatusOK || r.Err != nil {
			t.Errorf("GET of the layer as alice = %d %.200s %v; want 200", r.Status, r.Body, r.Err)
		}

		if got := testfarm.UpstreamBytes(f, layer.Digest); got != layer.Size {
			t.Errorf("upstream sent %d bytes of the layer; want %d", got, layer.Size)
		}
	})
}

func TestRangeRequestForPrivateBlobUsesClientToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, false, nil)
		layer := testfarm.PutImage(t, f, 4901, testfarm.SecretRepo, "latest", 8<<20).Layers[0]
		owner := f.Owner(oci.MustDigest(layer.Digest.String()))
		path := testfarm.SecretRepo + "/blobs/" + layer.Digest.String()
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		other := f.Others(owner)[0]

		r := other.Request(t.Context(), http.MethodGet, path, append(alice, "Range", "bytes=2000000-2000100")...)
		if r.Status != http.StatusPartialContent {
			t.Errorf("range GET of the layer as alice = %d %.200s; want 206", r.Status, r.Body)
		}

		if got := other.Metric(testfarm.ColdRangeBytes); got != 101 {
			t.Errorf("metric %s = %.0f; want 101 (the size of the range)", testfarm.ColdRangeBytes, got)
		}
	})
}
