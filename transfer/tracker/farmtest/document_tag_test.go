package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// Three nodes know different digests of a tag. Without the tag's owner and the upstream, all must serve the one that
// was renewed last.
func TestTheNewestOfTheLastKnownAnswersIsServed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(1)})
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/newest"}
		owner := f.OwnerOfRepository(repo)
		others := f.Others(owner)
		for k, n := range others { // each knows another digest, the last one the newest
			i := testfarm.PutImage(t, f, 870+uint64(k), repo.Path, "latest", 3000)
			if k == 0 {
				testfarm.ManifestAt(t, owner, repo.Path, i)
			}
			if r := n.Request(t.Context(), http.MethodGet, repo.Path+"/manifests/latest",
				testfarm.AcceptAll...); r.Header.Get("Docker-Content-Digest") != i.Digest.String() {
				t.Fatalf("GET of a tag at %s = %d %s; want %s",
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
				t.Fatalf("HEAD of a tag at %s without its owner and upstream = %d, Warning %q; want 200 and a warning",
					n.ID(), r.Status, r.Header.Get("Warning"))
			}
			if got := r.Header.Get("Docker-Content-Digest"); got != want {
				t.Errorf("HEAD of a tag at %s without its owner and upstream = %s; want %s", n.ID(), got, want)
			}
		}
	})
}

func TestATagThatTheUpstreamHasNotIsNotServedFromWhatOthersKnew(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(1)})
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/deleted"}
		testfarm.PutImage(t, f, 880, repo.Path, "latest", 3000)
		others := f.Others(f.OwnerOfRepository(repo))
		ask := func(n *testfarm.Node) int {
			return n.Request(t.Context(), http.MethodGet, repo.Path+"/manifests/latest", testfarm.AcceptAll...).Status
		}
		for _, n := range others[:2] {
			if got := ask(n); got != http.StatusOK {
				t.Fatalf("GET of a tag at %s = %d; want 200", n.ID(), got)
			}
		}
		if err := f.Hub.DeleteTag(repo.Path, "latest"); err != nil {
			t.Fatal(err)
		}
		if got := ask(others[2]); got != http.StatusNotFound {
			t.Errorf("GET of a tag that is gone = %d although others knew it; want 404", got)
		}
		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		if got := ask(others[2]); got != http.StatusServiceUnavailable {
			t.Errorf("GET of a tag that was found gone = %d once the upstream is down; "+
				"want 503 and not what others knew before", got)
		}
	})
}

func TestAListThatAnotherNodeKeepsIsServedWhenTheUpstreamIsDown(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(1)})
		testfarm.PutImage(t, f, 885, "library/listed", "one", 3000)
		const path = "library/listed/tags/list"
		want := f.Nodes[0].Request(t.Context(), http.MethodGet, path)
		if want.Status != http.StatusOK {
			t.Fatalf("GET %s = %d %s", path, want.Status, want.Body)
		}
		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		f.Add(nil)
		f.Add(nil)
		f.Settle()
		time.Sleep(testfarm.MirrorTagTTL)
		for _, n := range f.Nodes {
			if r := n.Request(t.Context(), http.MethodGet, path); r.Status != http.StatusOK ||
				r.Sum != want.Sum || r.Header.Get("Warning") == "" {
				t.Errorf("GET %s at %s = %d %s, Warning %q; want the last known page and a warning",
					path, n.ID(), r.Status, r.Body, r.Header.Get("Warning"))
			}
		}
	})
}
