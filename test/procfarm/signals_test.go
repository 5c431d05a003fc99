//go:build system

package procfarm_test

import (
	"context"
	"errors"
	"slices"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/test/procfarm"
)

// awaitHalfDownloaded waits until a node has downloaded half of the blob from the upstream, and returns that node.
func awaitHalfDownloaded(t *testing.T, f *procfarm.Farm, size int64) (owner *procfarm.Node) {
	t.Helper()
	err := f.Await(t.Context(), func(ctx context.Context) (err error) {
		var read int64
		if owner, read, err = f.MostUpstreamBytes(ctx); err == nil && read < size/2 {
			err = errors.New("less than half of the blob has been downloaded from the upstream")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return owner
}

// upstreamRate is the upstream's bandwidth in bytes per second.
const upstreamRate = 8 << 20

// checkOthersFetchedHalf checks that the running nodes together downloaded at most 55% of the blob from the upstream.
// It uses the nodes' counters, because the upstream's counter includes data that the kernel buffers for the paused
// node (up to 32 MiB by default on recent Linux versions).
func checkOthersFetchedHalf(t *testing.T, f *procfarm.Farm, paused *procfarm.Node, size int64) {
	t.Helper()
	var read int64
	for _, n := range f.Nodes {
		if n != paused {
			s, err := n.Status(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			read += s.Upstream.BytesReceived
		}
	}

	if limit := size/2 + size/20; read > limit {
		t.Errorf("running nodes downloaded %d of %d bytes from the upstream; want at most %d", read, size, limit)
	}
}

// If one of five nodes is killed or paused halfway through a pull, the other pulls must succeed without downloading
// data from the upstream that a running node already has (P1, P3). TestKillingNodesCausesNoRepeatedDownloads covers
// killing the node that downloads from the upstream.
func TestSystemPullSurvivesNodeFailure(t *testing.T) {
	const size = 48 << 20
	for name, c := range map[string]struct {
		network int
		signal  syscall.Signal
		owner   bool // whether to signal the node that downloads from the upstream
	}{
		"owner paused": {12, syscall.SIGSTOP, true},
		"peer killed":  {21, syscall.SIGKILL, false},
		"peer paused":  {22, syscall.SIGSTOP, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, f, d := start(t, 5, c.network, size, upstreamRate)

			pulls := map[*procfarm.Node]chan error{}
			for _, n := range f.Nodes {
				result := make(chan error, 1)
				pulls[n] = result
				go func() { result <- pull(t.Context(), n, d) }()
			}

			owner := awaitHalfDownloaded(t, f, size)
			victim := owner
			if !c.owner {
				victim = f.Nodes[0]
				if victim == owner {
					victim = f.Nodes[1]
				}
			}
			victimRanTrial := ranTrial(t, victim)
			victim.Signal(c.signal)

			for n, result := range pulls {
				if n == victim {
					continue
				}
				if err := <-result; err != nil {
					t.Error(err)
				}
			}

			victim.Kill()
			<-pulls[victim]
			if c.owner {
				checkOthersFetchedHalf(t, f, owner, size)
				return
			}

			// On an overloaded machine, the owner can be slow enough that its successor runs a short trial download.
			limit := int64(size)
			survivorRanTrial := func(n *procfarm.Node) bool { return n != victim && ranTrial(t, n) }
			if victimRanTrial || slices.ContainsFunc(f.Nodes, survivorRanTrial) {
				limit += size / 20
			}
			if got := h.Stats().BlobBytes; got < size || got > limit {
				t.Errorf("upstream sent %d bytes; want %d to %d", got, size, limit)
			}
		})
	}
}

// ranTrial reports whether a running node has started a speculative upstream download.
func ranTrial(t *testing.T, n *procfarm.Node) bool {
	t.Helper()
	metrics, err := n.Metrics(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return metrics["p2pd_transfer_trial_fetches_total"] > 0
}

// The node that downloads a blob from the upstream is paused, as during a virtual machine migration, while the other
// nodes finish their pulls. When the node resumes, it must fetch the rest of the blob from its peers (P1).
func TestSystemPausedOwnerResumesFromPeers(t *testing.T) {
	t.Parallel()
	const size = 64 << 20
	const buffered = 12 << 20 // bytes that the upstream may still send on the existing connection
	h, f, d := start(t, 3, 25, size, upstreamRate)

	pulls := map[*procfarm.Node]chan error{}
	for _, n := range f.Nodes {
		result := make(chan error, 1)
		pulls[n] = result
		go func() { result <- pull(t.Context(), n, d) }()
	}

	owner := awaitHalfDownloaded(t, f, size)
	owner.Signal(syscall.SIGSTOP)
	for n, result := range pulls {
		if n != owner {
			if err := <-result; err != nil {
				t.Error(err)
			}
		}
	}
	checkOthersFetchedHalf(t, f, owner, size)

	before := h.Stats().BlobBytes
	owner.Signal(syscall.SIGCONT)
	if err := <-pulls[owner]; err != nil {
		t.Error(err)
	}
	if got := h.Stats().BlobBytes - before; got > size/20+buffered {
		t.Errorf("upstream sent %d bytes after the paused node resumed; want at most %d", got, size/20+buffered)
	}
}

// A node that is killed during a download must reuse the pieces that it had already verified when it restarts.
func TestSystemKilledNodeResumesDownload(t *testing.T) {
	t.Parallel()
	const size = 36 << 20
	h, f, d := start(t, 1, 23, size, upstreamRate)
	n := f.Nodes[0]

	first := make(chan error, 1)
	go func() { first <- pull(t.Context(), n, d) }()
	awaitHalfDownloaded(t, f, size)
	n.Kill()
	if err := <-first; err == nil {
		t.Error("pull through the killed node succeeded; want an error")
	}

	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	if err := f.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}

	pullEverywhere(t, f, d)
	// Allow two seconds of repeated traffic, because a crash loses in-flight data and the last second of received data.
	if got := h.Stats().BlobBytes; got > size+2*upstreamRate {
		t.Errorf("upstream sent %d bytes for a %d-byte blob; want at most %d", got, size, size+2*upstreamRate)
	}
}
