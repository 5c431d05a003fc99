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

// Each architecture has its own SHA-2 code, and must accept the midstates in the other's piece lists.
func TestSystemAnARM64NodeSharesBlobsWithAMD64Nodes(t *testing.T) {
	systemtest.OnlyLong(t, "TestAFarmOfProcessesSurvivesKills runs the native program")
	if runtime.GOOS != "linux" || runtime.GOARCH != "amd64" {
		t.Skip("the other nodes must run on linux/amd64")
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

	// The ring chooses the owner, so pull new blobs until the node has had both roles.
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
	t.Errorf("the arm64 node pulled %d blobs as owner and %d as peer; want both roles", asOwner, asPeer)
}

// pullNewBlob pulls a new blob through all nodes, and checks that one node has fetched one copy from the upstream. It
// returns that node.
func pullNewBlob(t *testing.T, h *hub.Hub, f *procfarm.Farm, seed byte) *procfarm.Node {
	t.Helper()
	const size = 3<<20 + 17 // three whole pieces and a short one
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(data)
	stored, err := h.PutBlob(repo, data)
	if err != nil {
		t.Fatal(err)
	}
	d := oci.MustDigest(stored.String())
	sentBefore, fetchedBefore := h.Stats().BlobBytes, upstreamBytes(t, f)

	pullEverywhere(t, f, d)
	if t.Failed() {
		t.FailNow()
	}
	awaitStored(t, f, d)

	if got := h.Stats().BlobBytes - sentBefore; got != size {
		t.Fatalf("the upstream has sent %d bytes of %s; want %d", got, d, size)
	}
	fetched := upstreamBytes(t, f)
	for i, n := range f.Nodes {
		if fetched[i]-fetchedBefore[i] == size {
			systemtest.Notef(t, "%s has fetched %s", n.Name, d)
			return n
		}
	}
	t.Fatalf("the nodes' upstream bytes went from %v to %v; want %d more on one node", fetchedBefore, fetched, size)
	return nil
}

// upstreamBytes returns how many bytes of blobs each node has fetched from the upstream.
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
