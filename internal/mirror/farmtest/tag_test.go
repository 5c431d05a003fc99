package farmtest

import (
	"bytes"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A cached tag causes no upstream requests within tag_ttl. After that, one HEAD revalidates it for the whole farm.
func TestTagRevalidatedOncePerTTL(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const ttl = 5 * time.Second // long enough for the first 48 requests to finish
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: testfarm.TagTTL(ttl)})
		i := testfarm.PutImage(t, f, 400, "library/tagged", "latest", mib)

		requestTag := func() {
			t.Helper()
			var requests []func() error
			for _, n := range f.Nodes {
				for range 3 {
					requests = append(requests, func() error {
						r := n.Request(t.Context(), http.MethodGet, "library/tagged/manifests/latest",
							testfarm.AcceptAll...)
						if r.Status != http.StatusOK || !bytes.Equal(r.Body, i.Raw) {
							t.Errorf("GET of the tag at %s = %d, %v: %s; want 200 with the manifest",
								n.ID(), r.Status, r.Err, r.Body)
						}
						return nil
					})
				}
			}
			testfarm.Concurrently(t, requests...)
		}

		start := time.Now()
		requestTag()
		first := f.Hub.Stats()
		if first.ManifestGets != 1 || first.ManifestHeads > 1 {
			t.Errorf("12 clients on 4 nodes caused %d upstream GETs and %d HEADs; want 1 and at most 1",
				first.ManifestGets, first.ManifestHeads)
		}

		for range 3 {
			requestTag()
		}
		if took := time.Since(start); took >= ttl {
			t.Fatalf("requests took %v; want less than tag_ttl, %v", took, ttl)
		}
		within := f.Hub.Stats()
		if within.ManifestGets != first.ManifestGets || within.ManifestHeads != first.ManifestHeads {
			t.Errorf("upstream received %d more GETs and %d more HEADs within tag_ttl; want none",
				within.ManifestGets-first.ManifestGets, within.ManifestHeads-first.ManifestHeads)
		}

		time.Sleep(ttl + 500*time.Millisecond) // let the tag expire on all nodes
		start = time.Now()
		requestTag()
		after := f.Hub.Stats()
		gets := after.ManifestGets - within.ManifestGets
		heads := after.ManifestHeads - within.ManifestHeads
		if limit := 1 + int64(time.Since(start)/ttl); gets != 0 || heads < 1 || heads > limit {
			t.Errorf("upstream received %d GETs and %d HEADs after tag_ttl; want 0 GETs and 1 to %d HEADs",
				gets, heads, limit)
		}
	})
}

func TestTagChangesVisibleAfterTTL(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const ttl = 100 * time.Millisecond
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: testfarm.TagTTL(ttl)})
		testfarm.PutImage(t, f, 401, "library/moving", "latest", mib)
		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/moving", "latest"); err != nil {
				t.Fatal(err)
			}
		}

		moved := testfarm.PutImage(t, f, 402, "library/moving", "latest", mib)
		time.Sleep(2 * ttl)
		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodHead, "library/moving/manifests/latest", testfarm.AcceptAll...)
			if got := r.Header.Get("Docker-Content-Digest"); got != moved.Digest.String() {
				t.Errorf("HEAD of the moved tag at %s = %d %s; want %s", n.Name(), r.Status, got, moved.Digest)
			}
		}

		if err := f.Hub.DeleteTag("library/moving", "latest"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * ttl)
		for _, n := range f.Nodes {
			got := testfarm.StatusOf(t, n, http.MethodGet, "library/moving/manifests/latest", testfarm.AcceptAll...)
			if got != http.StatusNotFound {
				t.Errorf("GET of the deleted tag at %s = %d; want 404", n.Name(), got)
			}
		}
	})
}

func TestManifestDownloadedOnceForEightNodes(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 8, Hub: hub.Config{PullLimit: 100}})
		single := testfarm.PutImage(t, f, 410, "library/single", "latest", mib, mib)

		var platforms []*images.Image
		for seed := range uint64(2) {
			i, err := images.Random(t.TempDir(), 411+seed, mib)
			if err != nil {
				t.Fatal(err)
			}
			platforms = append(platforms, i)
		}

		index, err := images.Index(platforms...)
		if err != nil {
			t.Fatal(err)
		}
		if err := index.AddTo(f.Hub, "library/index", "latest"); err != nil {
			t.Fatal(err)
		}

		for _, c := range []struct {
			repo string
			want int64
		}{{"library/single", 1}, {"library/index", 2}} {
			before := f.Hub.Stats()
			var pulls []func() error
			for _, n := range f.Nodes {
				pulls = append(pulls, func() error { return testfarm.PullImage(t.Context(), n, c.repo, "latest") })
			}
			testfarm.Concurrently(t, pulls...)

			after := f.Hub.Stats()
			if got := after.ManifestGets - before.ManifestGets; got != c.want {
				t.Errorf("8 concurrent pulls of %s caused %d manifest GETs; want %d (requests: %v)",
					c.repo, got, c.want, after.Manifests)
			}
			if got := after.ManifestHeads - before.ManifestHeads; got > c.want {
				t.Errorf("8 concurrent pulls of %s caused %d manifest HEADs; want at most %d", c.repo, got, c.want)
			}
		}

		want := single.UniqueBytes() - single.Size + platforms[0].UniqueBytes() - platforms[0].Size
		if got := f.Hub.Stats().BlobBytes; got != want {
			t.Errorf("upstream sent %d bytes of blobs; want %d", got, want)
		}
	})
}

// A manifest that was cached from one repository is served through another without a second download, but only if the
// upstream confirms that the other repository contains it.
func TestManifestReusedAcrossRepos(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 415, "library/one", "latest", mib)
		if err := i.AddTo(f.Hub, "library/two", "latest"); err != nil {
			t.Fatal(err)
		}

		for _, repo := range []string{"library/one", "library/two"} {
			for _, n := range f.Nodes {
				if err := testfarm.PullImage(t.Context(), n, repo, i.Digest.String()); err != nil {
					t.Error(err)
				}
			}
		}

		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, "library/three/manifests/"+i.Digest.String(),
				testfarm.AcceptAll...)
			if r.Status != http.StatusNotFound || !bytes.Contains(r.Body, []byte("MANIFEST_UNKNOWN")) {
				t.Errorf("GET of a cached manifest through an unrelated repository at %s = %d %s; want 404",
					n.ID(), r.Status, r.Body)
			}
		}

		s := f.Hub.Stats()
		one := s.Manifests["library/one@"+i.Digest.String()]
		two := s.Manifests["library/two@"+i.Digest.String()]
		if one.Gets != 1 || two.Gets != 0 {
			t.Errorf("upstream manifest requests = %v; want 1 GET for library/one and 0 for library/two",
				s.Manifests)
		}
	})
}

func TestListsFetchedOnceWithinTTL(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 420, "library/lists", "one", mib)

		for range 2 {
			for _, n := range f.Nodes {
				r := n.Request(t.Context(), http.MethodGet, "library/lists/tags/list")
				if r.Status != http.StatusOK || !bytes.Contains(r.Body, []byte(`"one"`)) {
					t.Errorf("GET of the tag list at %s = %d %s; want 200 with the pushed tag",
						n.ID(), r.Status, r.Body)
				}

				r = n.Request(t.Context(), http.MethodGet, "library/lists/referrers/"+i.Digest.String())
				if r.Status != http.StatusOK {
					t.Errorf("GET referrers at %s = %d %s; want 200", n.ID(), r.Status, r.Body)
				}
			}
		}

		if s := f.Hub.Stats(); s.TagLists != 1 || s.Referrers != 1 {
			t.Errorf("upstream served %d tag lists and %d referrers lists; want 1 each", s.TagLists, s.Referrers)
		}
	})
}
