//go:build system

package procfarm_test

import (
	"context"
	"errors"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/test/procfarm"
)

// half waits until the farm has read half of the blob from the upstream, and returns the node that reads it.
func half(t *testing.T, f *procfarm.Farm, size int64) (owner *procfarm.Node) {
	t.Helper()
	err := f.Await(t.Context(), func(ctx context.Context) (err error) {
		var read int64
		if owner, read, err = f.MostUpstreamBytes(ctx); err == nil && read < size/2 {
			err = errors.New("less than half of the blob has come from the upstream")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return owner
}

// rate is that of the upstream's network link, in bytes a second.
const rate = 8 << 20

// checkOthersReadHalf fails the test when all nodes but a paused one have read more than 55% of a blob from the
// upstream. The upstream's own count cannot show that: the kernel goes on receiving for the paused node, up to 32 MiB
// with the defaults of recent Linux.
func checkOthersReadHalf(t *testing.T, f *procfarm.Farm, paused *procfarm.Node, size int64) {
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
	if most := size/2 + size/20; read > most {
		t.Errorf("the other nodes read %d bytes of a blob of %d from the upstream; want at most %d", read, size, most)
	}
}

// Five nodes pull a blob at once, and one of them is lost when half of the blob has come from the upstream. All other
// pulls must succeed, and no byte that a live node has may come from the upstream again (P1, P3).
// TestAFarmOfProcessesSurvivesKills has the case of an owner that is killed.
func TestSystemASuccessorFetchesOnlyWhatNoLiveNodeHas(t *testing.T) {
	const size = 48 << 20
	for name, c := range map[string]struct {
		network int
		signal  syscall.Signal
		owner   bool // the node that reads the upstream is lost
	}{
		"owner paused": {12, syscall.SIGSTOP, true},
		"peer killed":  {21, syscall.SIGKILL, false},
		"peer paused":  {22, syscall.SIGSTOP, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, f, d := start(t, 5, c.network, size, rate)
			pulls := map[*procfarm.Node]chan error{}
			for _, n := range f.Nodes {
				result := make(chan error, 1)
				pulls[n] = result
				go func() { result <- pull(t.Context(), n, d) }()
			}
			owner := half(t, f, size)
			victim := owner
			if !c.owner {
				victim = f.Nodes[0]
				if victim == owner {
					victim = f.Nodes[1]
				}
			}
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
				checkOthersReadHalf(t, f, owner, size)
			} else if got := h.Stats().BlobBytes; got != size {
				t.Errorf("the upstream sent %d bytes; want %d", got, size)
			}
		})
	}
}

// The node that reads the upstream is paused, as when a virtual machine is moved. All other nodes finish their pulls
// meanwhile. When the node continues, it must get the rest from them (P1).
func TestSystemAnOwnerThatWasPausedReadsOnlyWhatNobodyHas(t *testing.T) {
	t.Parallel()
	const size = 64 << 20
	const buffered = 12 << 20 // what the upstream may still send on the old connection
	h, f, d := start(t, 3, 25, size, rate)
	pulls := map[*procfarm.Node]chan error{}
	for _, n := range f.Nodes {
		result := make(chan error, 1)
		pulls[n] = result
		go func() { result <- pull(t.Context(), n, d) }()
	}
	owner := half(t, f, size)
	owner.Signal(syscall.SIGSTOP)
	for n, result := range pulls {
		if n != owner {
			if err := <-result; err != nil {
				t.Error(err)
			}
		}
	}
	checkOthersReadHalf(t, f, owner, size)
	before := h.Stats().BlobBytes
	owner.Signal(syscall.SIGCONT)
	if err := <-pulls[owner]; err != nil {
		t.Error(err)
	}
	if got := h.Stats().BlobBytes - before; got > size/20+buffered {
		t.Errorf("the upstream sent %d more bytes after the pause; want the rest from other nodes", got)
	}
}

func TestSystemAKilledNodeGoesOnFromWhatItHadChecked(t *testing.T) {
	t.Parallel()
	const size = 36 << 20
	h, f, d := start(t, 1, 23, size, rate)
	n := f.Nodes[0]
	first := make(chan error, 1)
	go func() { first <- pull(t.Context(), n, d) }()
	half(t, f, size)
	n.Kill()
	if err := <-first; err == nil {
		t.Error("the pull through the killed node succeeded; want it cut off")
	}
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	if err := f.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}
	pullEverywhere(t, f, d)
	// A crash loses the pieces of the last second, and the bytes on their way.
	if got := h.Stats().BlobBytes; got > size+2*rate {
		t.Errorf("the upstream sent %d bytes of a blob of %d; want the checked pieces kept over the crash", got, size)
	}
}
