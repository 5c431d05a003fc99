package testfarm

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
	"github.com/pullonce/pullonce/test/images"
)

const (
	mib     = 1 << 20
	Mbit    = 125_000 // bytes per second
	Gbit    = 1000 * Mbit
	AppRepo = "library/app"
)

// TimeFor returns the time needed to transfer size bytes at rate bytes per second.
func TimeFor(size, rate int64) time.Duration {
	return time.Duration(size) * time.Second / time.Duration(rate)
}

func RandomBytes(seed uint64, n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), byte(seed >> 16)}).Read(b)
	return b
}

// PutBlob adds a blob of n random bytes to the given upstream repositories.
func PutBlob(t *testing.T, f *Farm, seed uint64, n int, repos ...string) oci.Digest {
	t.Helper()
	data := RandomBytes(seed, n)
	var d oci.Digest
	for _, repo := range repos {
		d = PutData(t, f, repo, data)
	}
	return d
}

// BytesOwnedBy returns n random bytes whose digest the ring assigns to owner.
func BytesOwnedBy(f *Farm, owner *Node, seed uint64, n int) []byte {
	data := RandomBytes(seed, n)
	view := f.view()
	_, err := blobstoretest.Tune(data, func(d oci.Digest) bool { return view.Owner(d) == owner.ID() })
	f.check(err)
	return data
}

// PutData adds data as a blob to an upstream repository.
func PutData(t *testing.T, f *Farm, repo string, data []byte) oci.Digest {
	t.Helper()
	d, err := f.Hub.PutBlob(repo, data)
	if err != nil {
		t.Fatal(err)
	}
	f.recordChecksum(d, data)
	return oci.MustDigest(d.String())
}

// PutOwnedBy adds a blob of n random bytes to the upstream repository AppRepo. The content is chosen so that the ring
// assigns the blob to owner.
func PutOwnedBy(t *testing.T, f *Farm, owner *Node, seed uint64, n int) oci.Digest {
	t.Helper()
	return PutData(t, f, AppRepo, BytesOwnedBy(f, owner, seed, n))
}

// PutImage adds an image with layers of the given sizes to the upstream.
func PutImage(t *testing.T, f *Farm, seed uint64, repo, tag string, sizes ...int64) *images.Image {
	t.Helper()
	i, err := images.Random(t.TempDir(), seed, sizes...)
	if err != nil {
		t.Fatal(err)
	}
	if err := i.AddTo(f.Hub, repo, tag); err != nil {
		t.Fatal(err)
	}

	for _, layer := range i.Layers {
		data, err := os.ReadFile(layer.Path)
		f.check(err)
		f.recordChecksum(layer.Digest, data)
	}
	return i
}

// UpstreamBytes returns how many bytes of a blob the upstream has sent.
func UpstreamBytes(f *Farm, d fmt.Stringer) int64 { return f.Hub.Stats().Blobs[d.String()].Bytes }

// WantCopies fails the test if the upstream has sent more than the given number of copies of the image's layers.
func WantCopies(t *testing.T, f *Farm, i *images.Image, maxCopies float64) {
	t.Helper()
	var sent, size int64
	for _, layer := range i.Layers {
		sent += UpstreamBytes(f, layer.Digest)
		size += layer.Size
	}

	if copies := float64(sent) / float64(size); copies > maxCopies {
		t.Errorf("upstream sent %.3f copies of the layers; want at most %v", copies, maxCopies)
	}
}

// Concurrently runs the functions in parallel, waits for them, and reports their errors to t.
func Concurrently(t *testing.T, all ...func() error) {
	t.Helper()
	var group sync.WaitGroup
	for _, f := range all {
		group.Go(func() {
			if err := f(); err != nil {
				t.Error(err)
			}
		})
	}
	group.Wait()
}

// PullAt pulls a blob through the given nodes concurrently.
func PullAt(t *testing.T, repo string, d fmt.Stringer, nodes ...*Node) {
	t.Helper()
	var all []func() error
	for _, n := range nodes {
		all = append(all, func() error { return n.Pull(t.Context(), repo, d) })
	}
	Concurrently(t, all...)
}

// StartPulls calls pull for each node in the background. The returned function waits for all pulls, reports any errors
// and returns the duration of the slowest pull.
func StartPulls(t *testing.T, pull func(*Node) error, nodes ...*Node) (wait func() time.Duration) {
	start := time.Now()
	errs := make([]error, len(nodes))
	times := make([]time.Duration, len(nodes))
	var group sync.WaitGroup
	for i, n := range nodes {
		group.Go(func() {
			errs[i] = pull(n)
			times[i] = time.Since(start)
		})
	}

	return func() time.Duration {
		t.Helper()
		group.Wait()
		if err := errors.Join(errs...); err != nil {
			t.Error(err)
		}
		return slices.Max(times)
	}
}

// BlobPull returns a function that pulls blob d from AppRepo.
func BlobPull(t *testing.T, d fmt.Stringer) func(*Node) error {
	return func(n *Node) error { return n.Pull(t.Context(), AppRepo, d) }
}

// LayerPulls returns a function that pulls an image's manifest from AppRepo and then its layers, with the given
// parallelism.
func LayerPulls(t *testing.T, i *images.Image, parallel int) func(*Node) error {
	return func(n *Node) error {
		r := n.Request(t.Context(), http.MethodGet, AppRepo+"/manifests/"+i.Digest.String(), AcceptAll...)
		if r.Status != http.StatusOK {
			return errors.Join(fmt.Errorf("GET manifest on %s: status %d: %s", n.Name(), r.Status, r.Body), r.Err)
		}

		var group errgroup.Group
		group.SetLimit(parallel)
		for _, layer := range i.Layers {
			group.Go(func() error { return n.Pull(t.Context(), AppRepo, layer.Digest) })
		}
		return group.Wait()
	}
}

// AcceptAll holds the Accept headers for all manifest types.
var AcceptAll = func() []string {
	var pairs []string
	for _, mediaType := range oci.ManifestTypes() {
		pairs = append(pairs, "Accept", mediaType)
	}
	return pairs
}()

// PullImage is like PullImageOnce but retries while the catalog has no quorum.
func PullImage(ctx context.Context, n *Node, repo, reference string) error {
	for end := time.Now().Add(quorumTimeout); ; time.Sleep(50 * time.Millisecond) {
		err := PullImageOnce(ctx, n, repo, reference)
		if err == nil || !strings.Contains(err.Error(), "no quorum") || time.Now().After(end) {
			return err
		}
	}
}

// PullImageOnce fetches a manifest, then downloads and verifies its blobs concurrently. For an index, it pulls the
// first entry.
func PullImageOnce(ctx context.Context, n *Node, repo, reference string) error {
	r := n.Request(ctx, http.MethodGet, repo+"/manifests/"+reference, AcceptAll...)
	if r.Err != nil || r.Status != http.StatusOK {
		return fmt.Errorf("GET manifest %s on %s: status %d, %w: %s", reference, n.ID(), r.Status, r.Err, r.Body)
	}

	m, err := oci.ParseManifest(r.Header.Get("Content-Type"), r.Body)
	if err != nil {
		return err
	}
	if m.Index() {
		return PullImageOnce(ctx, n, repo, m.Manifests[0].Digest.String())
	}

	var group sync.WaitGroup
	errs := make(chan error, len(m.Blobs()))
	for _, b := range m.Blobs() {
		group.Go(func() {
			if err := n.Pull(ctx, repo, b.Digest); err != nil {
				errs <- err
			}
		})
	}

	group.Wait()
	close(errs)
	return <-errs
}
