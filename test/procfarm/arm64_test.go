//go:build system

package procfarm_test

import (
	"math/rand/v2"
	"runtime"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// An arm64 node and an amd64 node must be able to exchange blobs in both directions. Nodes verify data using
// intermediate SHA-2 states from their peers, and each architecture has its own SHA-2 implementation.
func TestSystemARM64SharesBlobsWithAMD64(t *testing.T) {
	systemtest.OnlyLong(t, "TestKillingNodesCausesNoRepeatedDownloads covers the native binary")
	if runtime.GOOS != "linux" || runtime.GOARCH != "amd64" {
		t.Skip("test requires a linux/amd64 host")
	}

	emulated := []string{needs.Program(t, "qemu-aarch64"), systemtest.ProgramFor(t, "./cmd/p2pd", "arm64")}
	h, f, _ := start(t, 2, 64, 1, 0)
	arm, err := f.NewAgent()
	if err != nil {
		t.Fatal(err)
	}

	arm.Command = emulated
	if err := arm.Start(); err != nil {
		t.Fatal(err)
	}
	if err := f.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}

	// Pull new blobs until the arm64 node has downloaded one from the upstream and received another from a peer. The
	// blob's digest determines which node downloads it.
	const maxBlobs = 50
	var asOwner, asPeer int
	for seed := range byte(maxBlobs) {
		if pullNewBlob(t, h, f, seed) == arm {
			asOwner++
		} else {
			asPeer++
		}
		if asOwner > 0 && asPeer > 0 {
			return
		}
	}
	t.Errorf("arm64 node got %d blobs from the upstream and %d from peers; want at least 1 each", asOwner, asPeer)
}

// pullNewBlob pulls a new blob through every node and checks that it is downloaded from the upstream exactly once.
// It returns the node that downloaded the blob.
func pullNewBlob(t *testing.T, h *hub.Hub, f *procfarm.Farm, seed byte) *procfarm.Node {
	t.Helper()
	const size = 3<<20 + 17 // three full pieces and one partial piece
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(data)
	stored, err := h.PutBlob(repo, data)
	if err != nil {
		t.Fatal(err)
	}

	d := oci.MustDigest(stored.String())
	sentBefore := h.Stats().BlobBytes
	fetchedBefore := upstreamBytes(t, f)

	pullEverywhere(t, f, d)
	if t.Failed() {
		t.FailNow()
	}
	awaitStored(t, f, d)

	if got := h.Stats().BlobBytes - sentBefore; got != size {
		t.Fatalf("upstream sent %d bytes of %s; want %d", got, d, size)
	}

	fetched := upstreamBytes(t, f)
	for i, n := range f.Nodes {
		if fetched[i]-fetchedBefore[i] == size {
			systemtest.Notef(t, "node %s downloaded %s from the upstream", n.Name, d)
			return n
		}
	}
	t.Fatalf("upstream bytes per node changed from %v to %v; want %d more on one node", fetchedBefore, fetched, size)
	return nil
}

// upstreamBytes returns the number of blob bytes that each node has downloaded from the upstream.
func upstreamBytes(t *testing.T, f *procfarm.Farm) []int64 {
	t.Helper()
	var counts []int64
	for _, n := range f.Nodes {
		metrics, err := n.Metrics(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		counts = append(counts, int64(metrics["p2pd_transfer_upstream_bytes_total"]))
	}
	return counts
}
