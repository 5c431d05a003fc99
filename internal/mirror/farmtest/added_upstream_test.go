package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// While an operator adds a registry one host at a time, some servers and blob owners do not mirror it yet. The hosts
// that do must still serve public and private images, and download each layer once (P1, P3).
func TestAddedUpstreamWorksBeforeAllHostsHaveIt(t *testing.T) {
	const added = "own.example"

	// Nodes 0 to 2 are servers, and nodes 3 and 4 are agents.
	for name, c := range map[string]struct {
		updated  []int
		noEgress bool // node 3 depends on finding the updated server
	}{
		"all but one server": {updated: []int{0, 1, 3, 4}},
		"one server":         {updated: []int{0, 3}, noEgress: true},
		"only agents":        {updated: []int{3, 4}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{
					Servers: 3,
					Agents:  2,
					Hub:     hub.Config{Users: map[string]string{"alice": "a-pass", "bob": "b-pass"}},
					Change: func(i int, config *node.Config) {
						if slices.Contains(c.updated, i) {
							config.Mirror.Upstreams[added] = testfarm.HubAsOther(config)
						}
						if i == 3 && c.noEgress {
							config.Egress = node.EgressNo
						}
					},
				})

				for i, server := range f.Servers() {
					for j, user := range []string{"", "alice"} {
						repo := repositoryServedBy(f, server, added, fmt.Sprint("team/app", j))
						image := testfarm.PutImage(t, f, uint64(10*i+j), repo.Path, "1", 300<<10, 300<<10, 4096, 4096)
						if user != "" {
							f.Hub.SetReaders(repo.Path, user)
						}

						for _, at := range slices.Backward(c.updated) {
							wantAllContent(t, f.Nodes[at], repo, image, testfarm.BearerOf(t, f, user, repo.Path))
						}
						testfarm.WantCopies(t, f, image, 1)

						if user != "" {
							path := repo.String() + "/blobs/" + image.Layers[0].Digest.String()
							bob := testfarm.BearerOf(t, f, "bob", repo.Path)
							if got := testfarm.StatusOf(t, f.Nodes[3], http.MethodGet, path, bob...); got != 401 {
								t.Errorf("GET %s without permission = %d; want 401", path, got)
							}
						}
					}
				}
			})
		})
	}
}

// repositoryServedBy returns a repository whose path starts with prefix and whose lookups the given server handles.
func repositoryServedBy(f *testfarm.Farm, server *testfarm.Node, upstream, prefix string) oci.Repository {
	for i := 0; ; i++ {
		repo := oci.Repository{Upstream: upstream, Path: fmt.Sprint(prefix, "-", i)}
		if f.ServerOfRepository(repo) == server {
			return repo
		}
	}
}

// wantAllContent checks that n serves the tag "1" and all blobs of image to a client that sends the given headers.
func wantAllContent(t *testing.T, n *testfarm.Node, repo oci.Repository, image *images.Image, header []string) {
	t.Helper()
	paths := []string{"/manifests/1", "/blobs/" + image.Config.Digest.String()}
	for _, layer := range image.Layers {
		paths = append(paths, "/blobs/"+layer.Digest.String())
	}

	for _, path := range paths {
		r := n.Request(t.Context(), http.MethodGet, repo.String()+path, slices.Concat(header, testfarm.AcceptAll)...)
		if r.Status != http.StatusOK || r.Err != nil {
			t.Fatalf("GET %s%s at %s = %d, %v: %.200s; want 200", repo, path, n.Name(), r.Status, r.Err, r.Body)
		}
	}
}
