package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// When all nodes pull a blob concurrently, the farm downloads it from the upstream only once (P1).
func TestBlobDownloadedOncePerFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 24*mib + 123
		f := testfarm.Start(t, testfarm.Options{Servers: 5})
		d := testfarm.PutBlob(t, f, 1, size, "library/app")
		testfarm.PullAt(t, "library/app", d, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes of the blob; want %d", got, size)
		}
	})
}

func TestBlobDownloadedOnceAcrossRequests(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()

	t.Run("multiple clients per node", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			f := testfarm.Start(t, testfarm.Options{Servers: 4})
			const size = 8*mib + 1
			d := testfarm.PutBlob(t, f, 10, size, "library/clients")
			var clients []*testfarm.Node
			for range 4 {
				clients = append(clients, f.Nodes...)
			}

			testfarm.PullAt(t, "library/clients", d, clients...)
			if got := testfarm.UpstreamBytes(f, d); got != size {
				t.Errorf("upstream sent %d bytes for 16 clients; want %d", got, size)
			}
		})
	})

	t.Run("multiple repositories", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			f := testfarm.Start(t, testfarm.Options{Servers: 4})
			const size = 8 * mib
			var repos []string
			for i := range 8 {
				repos = append(repos, fmt.Sprintf("library/repo-%d", i))
			}
			d := testfarm.PutBlob(t, f, 11, size, repos...)

			var pulls []func() error
			for i, repo := range repos {
				pulls = append(pulls, func() error { return f.Nodes[i%4].Pull(t.Context(), repo, d) })
			}
			testfarm.Concurrently(t, pulls...)
			if got := testfarm.UpstreamBytes(f, d); got != size {
				t.Errorf("upstream sent %d bytes for 8 repositories; want %d", got, size)
			}
			if got := f.Hub.Stats().Blobs[d.String()].Heads; got < 1 || got > 8 {
				t.Errorf("upstream received %d HEAD requests for 8 repositories; want 1 to 8", got)
			}
		})
	})

	t.Run("multiple tags", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			f := testfarm.Start(t, testfarm.Options{Servers: 4})
			i := testfarm.PutImage(t, f, 12, "library/tags", "tag-0", 4*mib, 4*mib)

			var pulls []func() error
			for k := range 8 {
				tag := fmt.Sprintf("tag-%d", k)
				if _, err := f.Hub.PutManifest("library/tags", tag, i.MediaType, i.Raw); err != nil {
					t.Fatal(err)
				}
				pulls = append(pulls, func() error {
					return testfarm.PullImage(t.Context(), f.Nodes[k%4], "library/tags", tag)
				})
			}

			testfarm.Concurrently(t, pulls...)
			for _, b := range i.Blobs() {
				if got := testfarm.UpstreamBytes(f, b.Digest); got != b.Size {
					t.Errorf("upstream sent %d bytes of a blob shared by 8 tags; want %d", got, b.Size)
				}
				if got := f.Hub.Stats().Blobs[b.Digest.String()].Heads; got != 0 {
					t.Errorf("upstream received %d HEAD requests for a blob listed in a manifest; want 0", got)
				}
			}
		})
	})

	t.Run("later pull from second repository", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			f := testfarm.Start(t, testfarm.Options{Servers: 4})
			const size = 4 * mib
			d := testfarm.PutBlob(t, f, 13, size, "library/first", "library/second")

			testfarm.PullAt(t, "library/first", d, f.Nodes[0])
			testfarm.PullAt(t, "library/second", d, f.Nodes...)
			stats := f.Hub.Stats().Blobs[d.String()]
			// Each repository requires a HEAD request, because no client has pulled a manifest that lists the blob.
			if stats.Bytes != size || stats.Gets != 1 || stats.Heads != 2 {
				t.Errorf("upstream request statistics for the blob = %+v; want 1 full GET and 2 HEAD requests", stats)
			}
		})
	})
}

func TestWrongRepoReturns404ForCachedBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		for _, size := range []int{2000, 3 * mib} {
			d := testfarm.PutBlob(t, f, uint64(size), size, "library/has")
			testfarm.PullAt(t, "library/has", d, f.Nodes...)

			for _, n := range f.Nodes {
				for _, method := range []string{http.MethodGet, http.MethodHead} {
					r := n.Request(t.Context(), method, "library/lacks/blobs/"+d.String())
					if r.Status != http.StatusNotFound ||
						method == http.MethodGet && !strings.Contains(string(r.Body), "BLOB_UNKNOWN") {
						t.Errorf("%s request for a %d-byte blob in the wrong repository = %d %s; want 404 BLOB_UNKNOWN",
							method, size, r.Status, r.Body)
					}
				}
			}

			if got := testfarm.UpstreamBytes(f, d); got != int64(size) {
				t.Errorf("upstream sent %d bytes; want %d", got, size)
			}
		}
	})
}

func TestWrongRepoReturns404DuringDownload(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 8 * mib
		d := testfarm.PutBlob(t, f, 20, size, "library/has")
		testfarm.SlowDown(f, d, 4*mib)

		done := make(chan error, 1)
		go func() { done <- f.Nodes[0].Pull(t.Context(), "library/has", d) }()
		f.Eventually("the download to start", func() bool { return testfarm.UpstreamBytes(f, d) > 0 })

		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, "library/lacks/blobs/"+d.String())
			if r.Status != http.StatusNotFound {
				t.Errorf("GET blob from the wrong repository on %s = %d, %d bytes; want 404",
					n.ID(), r.Status, r.Size)
			}
		}

		if err := <-done; err != nil {
			t.Error(err)
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

func TestPullFetchesOnlyRequestedPlatform(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		var platforms []*images.Image
		for seed := range uint64(3) {
			i, err := images.Random(t.TempDir(), 30+seed, 2*mib, mib)
			if err != nil {
				t.Fatal(err)
			}
			platforms = append(platforms, i)
		}

		index, err := images.Index(platforms...)
		if err != nil {
			t.Fatal(err)
		}
		if err := index.AddTo(f.Hub, "library/multi", "latest"); err != nil {
			t.Fatal(err)
		}

		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/multi", "latest"); err != nil {
				t.Fatal(err)
			}
		}

		stats := f.Hub.Stats()
		wanted := platforms[0].UniqueBytes() - platforms[0].Size
		if stats.BlobBytes != wanted {
			t.Errorf("upstream sent %d blob bytes; want %d (one platform)", stats.BlobBytes, wanted)
		}
		if stats.ManifestGets != 2 {
			t.Errorf("upstream served %d manifest GETs (%v); want 2, for the index and one platform",
				stats.ManifestGets, stats.Manifests)
		}
	})
}

// Peers send a small blob in a single reply (inline) instead of splitting it into pieces.
func TestSmallBlobsAreSentInline(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		for i, size := range []int{0, 1, 2000, 200 << 10, 256 << 10} {
			d := testfarm.PutBlob(t, f, 40+uint64(i), size, "library/small")
			testfarm.PullAt(t, "library/small", d, f.Nodes...)
			if got := testfarm.UpstreamBytes(f, d); got != int64(size) {
				t.Errorf("upstream sent %d bytes; want %d", got, size)
			}

			r := f.Nodes[1].Request(t.Context(), http.MethodGet, "library/small/blobs/"+d.String())
			if r.Header.Get("Docker-Content-Digest") != d.String() {
				t.Errorf("GET %d-byte blob: Docker-Content-Digest = %q; want %q",
					size, r.Header.Get("Docker-Content-Digest"), d)
			}
		}

		for _, n := range f.Nodes {
			if s := n.MustStatus(); s.Peers.PiecesSent != 0 || s.Peers.PiecesReceived != 0 {
				t.Errorf("%s sent %d pieces and received %d; want 0 for inline blobs",
					n.ID(), s.Peers.PiecesSent, s.Peers.PiecesReceived)
			}
		}
	})
}

func TestPullSHA512Blob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 3*mib + 17
		data := testfarm.RandomBytes(50, size)
		path := t.TempDir() + "/blob"
		d := oci.FromBytes(oci.SHA512, data)
		putFile(t, f, "library/long", d, path, data)

		want := strings.TrimPrefix(oci.FromBytes(oci.SHA256, data).String(), "sha256:")
		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, "library/long/blobs/"+d.String())
			if r.Status != http.StatusOK || r.Sum != want {
				t.Errorf("GET %s on %s = %d, %d bytes, %v; want 200 and the blob", d, n.ID(), r.Status, r.Size, r.Err)
			}
		}

		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}
