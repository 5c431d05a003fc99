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

// A privateCase is one request for content of a repository.
type privateCase struct {
	name, method, path string
	header             []string
	want               int // with the right
}

// allWays returns all kinds of requests for an image. form builds the path from the repository's name.
func allWays(form func(repo, rest string) string, repo string, i *images.Image) []privateCase {
	manifest, layer := i.Digest.String(), i.Layers[0].Digest.String()
	at := func(rest string) string { return form(repo, rest) }
	return []privateCase{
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

// nameForms are the ways in which clients write a repository of Docker Hub.
var nameForms = map[string]func(repo, rest string) string{
	"as dockerd":     func(repo, rest string) string { return repo + "/" + rest },
	"as podman":      func(repo, rest string) string { return "docker.io/" + repo + "/" + rest },
	"as containerd":  func(repo, rest string) string { return repo + "/" + rest + "?ns=docker.io" },
	"as regctl does": func(repo, rest string) string { return repo + "/" + rest + "?ns=registry-1.docker.io" },
}

// checkRefusal fails the test unless the response is 401 with the upstream's Bearer challenge. Clients must never be
// asked for a password.
func checkRefusal(t *testing.T, who string, c privateCase, r testfarm.Reply) {
	t.Helper()
	challenge := r.Header.Get("WWW-Authenticate")
	if r.Status != http.StatusUnauthorized || !strings.HasPrefix(challenge, "Bearer realm=") ||
		!strings.Contains(challenge, "repository:"+testfarm.SecretRepo+":pull") {
		t.Errorf("%s %s %s (%s) = %d %.100s, challenge %q; want 401 with the upstream's Bearer challenge",
			c.method, c.path, who, c.name,
			r.Status, r.Body, challenge)
	}
	if strings.Contains(strings.ToLower(challenge), "basic") {
		t.Errorf("%s %s %s: a Basic challenge, %q", c.method, c.path, who, challenge)
	}
}

// askAll sends all requests under all names, with and without permission.
func askAll(t *testing.T, f *testfarm.Farm, n *testfarm.Node, i *images.Image) {
	t.Helper()
	alice, bob := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo),
		testfarm.BearerOf(t, f, "bob", testfarm.SecretRepo)
	strangers := map[string][]string{
		"nobody":          nil,
		"bob":             bob,
		"bob by password": {"Authorization", "Basic Ym9iOmItcGFzcw=="},
		"a made-up token": {"Authorization", "Bearer abcdef"},
	}
	for form, path := range nameForms {
		for _, c := range allWays(path, testfarm.SecretRepo, i) {
			for who, credential := range strangers {
				checkRefusal(t, who+" "+form, c,
					n.Request(t.Context(), c.method, c.path, append(credential, c.header...)...))
			}
			for who, credential := range map[string][]string{
				"alice":             alice,
				"alice by password": {"Authorization", "Basic YWxpY2U6YS1wYXNz"},
			} {
				if r := n.Request(t.Context(), c.method, c.path,
					append(credential, c.header...)...); r.Status != c.want || r.Err != nil {
					t.Errorf("%s %s as %s (%s) = %d %.200s %v; want %d",
						c.method, c.path, who, c.name, r.Status, r.Body, r.Err, c.want)
				}
			}
		}
	}
}

// P6.
func TestPrivateContentIsForThoseWhomTheUpstreamGivesIt(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, credentials := range map[string]bool{"the farm has credentials": true, "only clients have": false} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.PrivateFarm(t, 3, credentials, nil)
				i := testfarm.PutImage(t, f, 4000, testfarm.SecretRepo, "latest", 3<<20, 3000)
				for _, n := range f.Nodes {
					askAll(t, f, n, i)
				}
				for _, b := range i.Blobs() {
					if got := testfarm.UpstreamBytes(f, b.Digest); got > b.Size+2<<20 {
						t.Errorf("%d bytes of a blob of %d crossed; want it once", got, b.Size)
					}
				}
			})
		})
	}
}

func TestWhatEverybodyMayReadIsReadByEverybody(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		i := testfarm.PutImage(t, f, 4100, testfarm.OpenRepo, "latest", 1<<20)
		for _, n := range f.Nodes {
			for who, credential := range map[string][]string{
				"nobody":          nil,
				"bob":             testfarm.BearerOf(t, f, "bob", testfarm.OpenRepo),
				"a made-up token": {"Authorization", "Bearer abcdef"},
			} {
				for form, path := range nameForms {
					for _, c := range allWays(path, testfarm.OpenRepo, i) {
						if r := n.Request(t.Context(), c.method, c.path,
							append(credential, c.header...)...); r.Status != c.want {
							t.Errorf("%s %s as %s, %s = %d %.200s; want %d",
								c.method, c.path, who, form, r.Status, r.Body, c.want)
						}
					}
				}
			}
		}
	})
}

func TestAnOperatorMayShareWhatTheFarmItselfMayRead(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, func(_ int, c *node.Config) { share(t, c, "team/*") })
		i := testfarm.PutImage(t, f, 4200, testfarm.SecretRepo, "latest", 1<<20)
		for _, n := range f.Nodes {
			for _, c := range allWays(nameForms["as dockerd"], testfarm.SecretRepo, i) {
				if r := n.Request(t.Context(), c.method, c.path, c.header...); r.Status != c.want {
					t.Errorf("%s %s of a shared repository as nobody = %d %.200s; want %d",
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

// The farm may share the repository, but its own credentials cannot read it. Then the clients' credentials decide.
func TestWhatTheFarmMayShareAndCannotReadIsReadByThoseWhoMay(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, false, func(_ int, c *node.Config) { share(t, c, "*") })
		i := testfarm.PutImage(t, f, 4250, testfarm.SecretRepo, "latest", 1<<20)
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		for _, n := range f.Nodes {
			for _, c := range allWays(nameForms["as dockerd"], testfarm.SecretRepo, i) {
				if r := n.Request(t.Context(), c.method, c.path, append(alice, c.header...)...); r.Status != c.want {
					t.Errorf("%s %s as alice = %d %.200s; want %d", c.method, c.path, r.Status, r.Body, c.want)
				}
			}
		}
		for _, n := range f.Nodes { // now that it is cached
			for _, c := range allWays(nameForms["as dockerd"], testfarm.SecretRepo, i) {
				checkRefusal(t, "nobody", c, n.Request(t.Context(), c.method, c.path, c.header...))
			}
		}
	})
}

// The owner has the layer from a public repository, and must confirm that the private one has it too.
func TestAPrivateImageGetsALayerThatItSharesWithAPublicOne(t *testing.T) {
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
			t.Errorf("%d bytes of a layer of %d crossed; want each once", got, layer.Size)
		}
	})
}

func TestAColdRangeOfAPrivateBlobIsReadWithTheClientsToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, false, nil)
		layer := testfarm.PutImage(t, f, 4901, testfarm.SecretRepo, "latest", 8<<20).Layers[0]
		owner := f.Owner(oci.MustDigest(layer.Digest.String()))
		path, alice := testfarm.SecretRepo+"/blobs/"+layer.Digest.String(),
			testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		other := f.Others(owner)[0]
		if r := other.Request(t.Context(), http.MethodGet, path,
			append(alice, "Range", "bytes=2000000-2000100")...); r.Status != http.StatusPartialContent {
			t.Errorf("a range of the layer as alice = %d %.200s; want 206", r.Status, r.Body)
		}
		if got := other.Metric(testfarm.ColdRangeBytes); got != 101 {
			t.Errorf("%s = %.0f; want 101", testfarm.ColdRangeBytes, got)
		}
	})
}
