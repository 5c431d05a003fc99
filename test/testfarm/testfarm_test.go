package testfarm_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

func randomBytes(seed uint64, n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), byte(seed >> 16)}).Read(b)
	return b
}

// put adds a blob of n bytes to repositories of the upstream.
func put(t *testing.T, f *testfarm.Farm, seed uint64, n int, repos ...string) oci.Digest {
	t.Helper()
	data := randomBytes(seed, n)
	var d oci.Digest
	for _, repo := range repos {
		named, err := f.Hub.PutBlob(repo, data)
		if err != nil {
			t.Fatal(err)
		}
		d = oci.MustDigest(named.String())
	}
	return d
}

// image adds an image with layers of the given sizes to the upstream.
func image(t *testing.T, f *testfarm.Farm, seed uint64, repo, tag string, sizes ...int64) *images.Image {
	t.Helper()
	i, err := images.Random(t.TempDir(), seed, sizes...)
	if err != nil {
		t.Fatal(err)
	}
	if err := i.AddTo(f.Hub, repo, tag); err != nil {
		t.Fatal(err)
	}
	return i
}

// crossed returns how many bytes of a blob the upstream has sent.
func crossed(f *testfarm.Farm, d fmt.Stringer) int64 { return f.Hub.Stats().Blobs[d.String()].Bytes }

// atOnce calls all functions at the same time, and reports their errors.
func atOnce(t *testing.T, all ...func() error) {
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

// pullAt pulls a blob through all nodes at the same time.
func pullAt(t *testing.T, repo string, d fmt.Stringer, nodes ...*testfarm.Node) {
	t.Helper()
	var all []func() error
	for _, n := range nodes {
		all = append(all, func() error { return n.Pull(t.Context(), repo, d) })
	}
	atOnce(t, all...)
}

// acceptAll are the Accept headers of a client that supports all manifest types.
var acceptAll = func() []string {
	var pairs []string
	for _, mediaType := range oci.ManifestTypes() {
		pairs = append(pairs, "Accept", mediaType)
	}
	return pairs
}()

// pullImage pulls an image through a node as an engine does, and checks it. It waits for a quorum of the catalog, which
// hosted tags need.
func pullImage(ctx context.Context, n *testfarm.Node, repo, reference string) error {
	for end := time.Now().Add(quorumTimeout); ; time.Sleep(50 * time.Millisecond) {
		err := pullImageOnce(ctx, n, repo, reference)
		if err == nil || !strings.Contains(err.Error(), "no quorum") || time.Now().After(end) {
			return err
		}
	}
}

// pullImageOnce pulls a tag as an engine does: the manifest, a platform's if it is an index, then all blobs at once.
func pullImageOnce(ctx context.Context, n *testfarm.Node, repo, reference string) error {
	r := n.Ask(ctx, http.MethodGet, repo+"/manifests/"+reference, acceptAll...)
	if r.Err != nil || r.Status != http.StatusOK {
		return fmt.Errorf("manifest %s at %s: status %d, %w: %s", reference, n.ID(), r.Status, r.Err, r.Body)
	}
	m, err := oci.ParseManifest(r.Header.Get("Content-Type"), r.Body)
	if err != nil {
		return err
	}
	if m.Index() {
		return pullImageOnce(ctx, n, repo, m.Manifests[0].Digest.String())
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

// P1.
func TestAFarmFetchesABlobOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 24*mib + 123
		f := testfarm.Start(t, testfarm.Options{Servers: 5})
		d := put(t, f, 1, size, "library/app")
		pullAt(t, "library/app", d, f.Nodes...)
		if got := crossed(f, d); got != size {
			t.Errorf("upstream sent %d bytes of the blob; want %d", got, size)
		}
	})
}
