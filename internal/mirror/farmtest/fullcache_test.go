package farmtest

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

const kB = 1000

// A release is an image that has been pushed to the upstream.
type release struct {
	repo     string
	manifest testfarm.Document
	blobs    []oci.Descriptor // the config, then the layers
}

// putRelease adds an image with the given layers to the upstream and tags it as "latest".
func putRelease(t *testing.T, f *testfarm.Farm, repo string, layers ...[]byte) release {
	t.Helper()
	r := release{repo: repo}
	config := fmt.Appendf(nil, `{"repo":%q,"top":%q}`, repo, testfarm.Sum256(layers[len(layers)-1]))
	for _, data := range slices.Concat([][]byte{config}, layers) {
		d := testfarm.PutData(t, f, repo, data)
		r.blobs = append(r.blobs, oci.Descriptor{MediaType: "a/b", Digest: d, Size: int64(len(data))})
	}

	r.manifest = testfarm.ManifestOf(t, oci.MediaTypeOCIManifest,
		map[string]any{"config": r.blobs[0], "layers": r.blobs[1:]})
	r.makeLatest(t, f)
	return r
}

func (r release) makeLatest(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	_, err := f.Hub.PutManifest(r.repo, "latest", r.manifest.MediaType, r.manifest.Raw)
	testfarm.NoError(t, err)
}

// A layerStore simulates an engine that requests only the blobs that it does not have yet.
type layerStore map[oci.Digest]bool

// pull pulls the tag "latest" and returns an error unless it resolves to r.
func (s layerStore) pull(ctx context.Context, n *testfarm.Node, r release) error {
	reply := n.Request(ctx, http.MethodGet, r.repo+"/manifests/latest", testfarm.AcceptAll...)
	if reply.Sum != r.manifest.Digest.Hex() {
		return fmt.Errorf("GET %s:latest at %s = %d %.200s; want manifest %s",
			r.repo, n.Name(), reply.Status, reply.Body, r.manifest.Digest)
	}

	for _, b := range r.blobs {
		if s[b.Digest] {
			continue
		}
		if err := n.Pull(ctx, r.repo, b.Digest); err != nil {
			return err
		}
		s[b.Digest] = true
	}
	return nil
}

// pullAll pulls r through each node in turn, starting with an empty layer store each time.
func pullAll(t *testing.T, r release, nodes ...*testfarm.Node) {
	t.Helper()
	for _, n := range nodes {
		testfarm.NoError(t, layerStore{}.pull(t.Context(), n, r))
	}
}

func withCacheSize(bytes int64) func(int, *node.Config) {
	return func(_ int, c *node.Config) { c.Store.MaxBytes, c.Store.Floor = bytes, 0 }
}

func copiesOf(f *testfarm.Farm, d oci.Digest) (copies int) {
	for _, n := range f.Nodes {
		if _, err := os.Stat(testfarm.BlobFile(n, d)); err == nil {
			copies++
		}
	}
	return copies
}

// idleTraffic waits two minutes and returns the total number of bytes that the nodes received in that time.
func idleTraffic(f *testfarm.Farm) (bytes int64) {
	for _, n := range f.Nodes {
		bytes -= n.Host.Received()
	}
	time.Sleep(2 * time.Minute)
	for _, n := range f.Nodes {
		bytes += n.Host.Received()
	}
	return bytes
}

func wantIdleTrafficNear(t *testing.T, f *testfarm.Farm, baseline int64) {
	t.Helper()
	got := idleTraffic(f)
	t.Logf("idle traffic: %d bytes (baseline with empty caches: %d)", got, baseline)
	if got > baseline*5/4 {
		t.Errorf("idle traffic = %d bytes; want at most 25%% above the baseline of %d", got, baseline)
	}
}

// Full caches make room for a new image, even if they must evict the farm's last copies of old images.
func TestFullCacheMakesRoomForNewImage(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3, Change: withCacheSize(4000 * kB)})

		for i := range 120 {
			old := putRelease(t, f, fmt.Sprint("old/app", i), testfarm.RandomBytes(uint64(i), 200*kB))
			pullAll(t, old, f.Nodes[i%4])
			time.Sleep(time.Second)
		}

		latest := putRelease(t, f, "team/new", testfarm.RandomBytes(1000, 100*kB))
		pullAll(t, latest, f.Nodes...)
		time.Sleep(25 * time.Second)

		for _, b := range latest.blobs {
			if got := copiesOf(f, b.Digest); got != 4 {
				t.Errorf("farm has %d copies of a new %d-byte blob; want 4", got, b.Size)
			}
		}
	})
}

// A node whose cache is full of blobs that no other node has must not generate extra traffic while idle (P10).
func TestFullCacheAddsNoIdleTraffic(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const blobs = 150
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: withCacheSize(blobs * kB)})
		owner, full := f.Nodes[0], f.Nodes[1]
		baseline := idleTraffic(f)

		for i := range blobs - 1 {
			testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, owner, uint64(i), kB), full)
			if i == blobs*9/10 { // delete the owner's copies before eviction starts
				owner.Stop()
				testfarm.NoError(t, os.RemoveAll(filepath.Join(owner.Config.DataDir, "blobs")))
				owner.Start()
				f.Settle()
			}
		}

		for i := range blobs / 5 {
			testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, full, uint64(blobs+i), kB), full)
		}

		time.Sleep(time.Minute)
		wantIdleTrafficNear(t, f, baseline)
	})
}

// An image is downloaded only once, even if warmed images leave barely enough cache space for it (P1).
func TestFullCacheDownloadsImageOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3, Change: withCacheSize(4000 * kB)})
		testfarm.PutImage(t, f, 1, "team/warm", "1", 3200*kB)
		testfarm.WarmAll(t, f, "team/warm:1", time.Hour.Seconds())

		r := putRelease(t, f, "team/app", testfarm.RandomBytes(2, 320*kB), testfarm.RandomBytes(3, 320*kB))
		for _, n := range f.Nodes {
			pullAll(t, r, n)
			time.Sleep(30 * time.Second)
		}

		for _, b := range r.blobs {
			if got := testfarm.UpstreamBytes(f, b.Digest); got != b.Size {
				t.Errorf("upstream sent %d bytes of a blob; want %d", got, b.Size)
			}
		}
	})
}

// An engine that already has an image only checks its tag. That request must protect the blobs from eviction (P15).
func TestFullCacheKeepsImageWhoseTagIsPolled(t *testing.T) {
	t.Parallel()
	for _, tag := range []string{"latest", "index"} {
		t.Run(tag, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: withCacheSize(1000 * kB)})
				n := f.Nodes[0]
				running := putRelease(t, f, "team/app", testfarm.RandomBytes(100, 100*kB))
				m := running.manifest
				index := testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{"manifests": []oci.Descriptor{
					{MediaType: m.MediaType, Digest: m.Digest, Size: int64(len(m.Raw))},
					{MediaType: m.MediaType, Digest: testfarm.Sum256([]byte("another platform")), Size: 16},
				}})

				_, err := f.Hub.PutManifest(running.repo, "index", index.MediaType, index.Raw)
				testfarm.NoError(t, err)
				testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), n, running.repo, tag))
				f.Hub.Reset()

				for i := range uint64(12) {
					time.Sleep(time.Minute)
					n.Request(t.Context(), http.MethodHead, running.repo+"/manifests/"+tag, testfarm.AcceptAll...)
					testfarm.PullAt(t, "team/other", testfarm.PutBlob(t, f, i, 200*kB, "team/other"), n)
				}
				if got := f.Hub.Stats().ManifestGets; got != 0 {
					t.Errorf("HEAD requests caused %d manifest downloads; want 0", got)
				}

				f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
				testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), n, running.repo, tag))
			})
		})
	}
}
