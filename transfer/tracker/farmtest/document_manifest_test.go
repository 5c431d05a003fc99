package farmtest

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

func hubRepository(path string) oci.Repository {
	return oci.Repository{Upstream: oci.DockerHub, Path: path}
}

// upstreamManifests returns how many manifest requests the upstream has received.
func upstreamManifests(f *testfarm.Farm) int64 {
	s := f.Hub.Stats()
	return s.ManifestGets + s.ManifestHeads
}

// When a new node joins and becomes the owner of a repository, it fetches manifests that are already cached from its
// peers, not from the upstream.
func TestManifestFetchedFromPeerAfterJoin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const count = 40 // the new node will own about a quarter of the manifests
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		var all []*images.Image
		for seed := range uint64(count) {
			repo := fmt.Sprint("library/joined", seed)
			all = append(all, testfarm.PutImage(t, f, 800+seed, repo, "latest", 3000))
			testfarm.WantManifest(t, f.Nodes[0], repo, all[seed])
		}

		joined := f.Add(func(*node.Config) {})
		f.Settle()

		owned := 0
		for k, i := range all {
			repo := fmt.Sprint("library/joined", k)
			if f.OwnerOfRepository(hubRepository(repo)) == joined {
				owned++
			}
			testfarm.WantManifest(t, joined, repo, i)
		}

		if owned == 0 {
			t.Fatalf("test setup: the new node owns none of the %d manifests; want at least one", count)
		}
		if got := upstreamManifests(f); got != count {
			t.Errorf("upstream received %d manifest requests; want %d (the new node owns %d manifests)",
				got, count, owned)
		}
	})
}

func TestManifestFetchedFromPeerAfterDataLoss(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 850, "library/emptied", "latest", 3000)
		owner := f.OwnerOfRepository(hubRepository("library/emptied"))
		others := f.Others(owner)
		testfarm.WantManifest(t, others[0], "library/emptied", i)

		owner.Stop()
		for _, name := range []string{"blobs", "partial", "index.db"} {
			if err := os.RemoveAll(filepath.Join(owner.Config.DataDir, name)); err != nil {
				t.Fatal(err)
			}
		}
		owner.Start()
		f.Settle()

		testfarm.WantManifest(t, others[1], "library/emptied", i)
		testfarm.WantManifest(t, owner, "library/emptied", i)
		if got := upstreamManifests(f); got != 1 {
			t.Errorf("upstream received %d manifest requests in total; want 1 despite the owner's data loss", got)
		}
	})
}

// Before serving a cached manifest from a different repository, a node checks with the upstream that the manifest also
// exists in that repository.
func TestManifestExistenceIsCheckedPerRepository(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 855, "library/with", "latest", 3000)
		if err := i.AddTo(f.Hub, "library/also", "latest"); err != nil {
			t.Fatal(err)
		}
		owner := f.OwnerOfRepository(hubRepository("library/also"))
		testfarm.WantManifest(t, f.Others(owner)[0], "library/with", i)

		owner.Stop()
		for _, name := range []string{"blobs", "index.db"} {
			if err := os.RemoveAll(filepath.Join(owner.Config.DataDir, name)); err != nil {
				t.Fatal(err)
			}
		}
		owner.Start()
		f.Settle()

		before := f.Hub.Stats()
		r := owner.Request(t.Context(), http.MethodGet, "library/without/manifests/"+i.Digest.String(),
			testfarm.AcceptAll...)
		if r.Status != http.StatusNotFound {
			t.Errorf("GET cached manifest from an unrelated repository = %d %.200s; want 404", r.Status, r.Body)
		}
		testfarm.WantManifest(t, owner, "library/also", i)

		// Each repository requires one HEAD request. The HEAD request that returns 404 is followed by a GET.
		s := f.Hub.Stats()
		gets := s.ManifestGets - before.ManifestGets
		heads := s.ManifestHeads - before.ManifestHeads
		if gets != 1 || heads != 2 {
			t.Errorf("upstream received %d GET and %d HEAD requests for the manifest; want 1 and 2", gets, heads)
		}
	})
}

func TestPullUsesPeerWhenOwnersAndUpstreamAreDown(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 6, Change: testfarm.TagTTL(1)})
		i := testfarm.PutImage(t, f, 860, "library/left", "latest", 2*mib, 3000)
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/left"}
		tagOwner := f.OwnerOfRepository(repo)
		owner := f.Owner(oci.MustDigest(i.Digest.String()))
		rest := f.Others(tagOwner, owner)
		holder, uncached := rest[0], rest[1]

		if err := testfarm.PullImage(t.Context(), holder, "library/left", "latest"); err != nil {
			t.Fatal(err)
		}
		testfarm.AwaitBlobs(f, holder, i)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		tagOwner.Stop()
		owner.Stop()
		if err := testfarm.PullImage(t.Context(), uncached, "library/left", "latest"); err != nil {
			t.Error(err)
		}
		testfarm.WantStale(t, uncached, "library/left/manifests/latest", i)

		stale := 0.0
		for _, n := range rest {
			stale += n.Metric("p2pd_mirror_stale_responses_total")
		}
		if stale == 0 {
			t.Error("p2pd_mirror_stale_responses_total = 0 on all nodes; want at least 1")
		}
	})
}

func TestManifestCachedInMemoryWhenDiskFull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: testfarm.FullDisk(0)})
		i := testfarm.PutImage(t, f, 899, "library/nodisk", "latest", 3000)
		d := i.Digest.String()

		before := f.Hub.Stats().ManifestGets
		for range 3 {
			r := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/nodisk/manifests/"+d, testfarm.AcceptAll...)
			if r.Status != http.StatusOK {
				t.Fatalf("GET manifest with a full disk = %d %s; want 200", r.Status, r.Body)
			}
		}

		if got := f.Hub.Stats().ManifestGets - before; got != 1 {
			t.Errorf("upstream received %d manifest GET requests; want 1", got)
		}
	})
}
