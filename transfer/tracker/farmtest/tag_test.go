package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// If nodes have cached different digests for a tag, they must all serve the most recently refreshed digest while the
// tag's owner and the upstream are unavailable.
func TestTagResolvesToNewestDigestDuringOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(1)})
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/newest"}
		owner := f.OwnerOfRepository(repo)
		others := f.Others(owner)

		for k, n := range others { // each node caches a newer digest than the previous node
			i := testfarm.PutImage(t, f, 870+uint64(k), repo.Path, "latest", 3000)
			if k == 0 {
				testfarm.WantManifest(t, owner, repo.Path, i)
			}
			r := n.Request(t.Context(), http.MethodGet, repo.Path+"/manifests/latest", testfarm.AcceptAll...)
			if r.Header.Get("Docker-Content-Digest") != i.Digest.String() {
				t.Fatalf("GET tag on %s = %d with digest %s; want digest %s",
					n.ID(), r.Status, r.Header.Get("Docker-Content-Digest"), i.Digest)
			}
		}

		time.Sleep(time.Second)
		want := others[len(others)-1].Request(t.Context(), http.MethodHead, repo.Path+"/manifests/latest",
			testfarm.AcceptAll...).Header.Get("Docker-Content-Digest")

		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusTooManyRequests})
		owner.Stop()
		for _, n := range others {
			r := n.Request(t.Context(), http.MethodHead, repo.Path+"/manifests/latest", testfarm.AcceptAll...)
			if r.Status != http.StatusOK || r.Header.Get("Warning") == "" {
				t.Fatalf("HEAD tag on %s during the outage = %d, Warning %q; want 200 with a Warning header",
					n.ID(), r.Status, r.Header.Get("Warning"))
			}
			if got := r.Header.Get("Docker-Content-Digest"); got != want {
				t.Errorf("HEAD tag on %s during the outage returned digest %s; want %s", n.ID(), got, want)
			}
		}
	})
}

// Once the upstream reports that a tag was deleted, the tag is not served from peers' caches, even during an outage.
func TestTagNotServedAfterUpstreamDeletion(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(1)})
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/deleted"}
		testfarm.PutImage(t, f, 880, repo.Path, "latest", 3000)
		others := f.Others(f.OwnerOfRepository(repo))
		getTag := func(n *testfarm.Node) int {
			return n.Request(t.Context(), http.MethodGet, repo.Path+"/manifests/latest", testfarm.AcceptAll...).Status
		}

		for _, n := range others[:2] {
			if got := getTag(n); got != http.StatusOK {
				t.Fatalf("GET tag on %s = %d; want 200", n.ID(), got)
			}
		}

		if err := f.Hub.DeleteTag(repo.Path, "latest"); err != nil {
			t.Fatal(err)
		}
		if got := getTag(others[2]); got != http.StatusNotFound {
			t.Errorf("GET deleted tag = %d; want 404 even though peers have cached it", got)
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		if got := getTag(others[2]); got != http.StatusServiceUnavailable {
			t.Errorf("GET deleted tag during an upstream outage = %d; want 503", got)
		}
	})
}

func TestTagListServedFromPeerDuringOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(1)})
		sums := map[string]string{}
		for k := range 50 { // about a third of the repositories will move to the new nodes
			repo := fmt.Sprint("library/listed", k)
			testfarm.PutImage(t, f, 885, repo, "one", 3000)
			path := repo + "/tags/list"
			want := f.Nodes[0].Request(t.Context(), http.MethodGet, path)
			if want.Status != http.StatusOK {
				t.Fatalf("GET %s = %d %s; want 200", path, want.Status, want.Body)
			}
			sums[repo] = want.Sum
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		added := []*testfarm.Node{f.Add(nil), f.Add(nil)}
		f.Settle()
		time.Sleep(testfarm.MirrorTagTTL)

		var moved string
		for repo := range sums {
			if slices.Contains(added, f.OwnerOfRepository(hubRepository(repo))) {
				moved = repo
			}
		}
		if moved == "" {
			t.Fatal("test setup: the new nodes own no repository; want at least one")
		}

		path := moved + "/tags/list"
		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, path)
			if r.Status != http.StatusOK || r.Sum != sums[moved] || r.Header.Get("Warning") == "" {
				t.Errorf("GET %s on %s = %d %s, Warning %q; want the cached tag list with a Warning header",
					path, n.ID(), r.Status, r.Body, r.Header.Get("Warning"))
			}
		}
	})
}
