package testfarm_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/transfer"
)

func TestARangeOfABlobThatAnUnknownHolderHasCostsTheUpstreamNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 6 * mib
		data, d := dataOwnedBy(t, "owner", "holder", size)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		holder := lab.startNode("holder", up) // knows of no owner, so it announces nothing
		if _, err := holder.get(t.Context(), d); err != nil {
			t.Fatal(err)
		}
		holder.awaitStored(t, d)
		owner := lab.startNode("owner", up, holder.self)
		before := up.sent.Load()
		for off := int64(0); off < size; off += transfer.BlockSize {
			if got, err := owner.block(t.Context(), d, size, off); err != nil || !bytes.Equal(got, data[off:off+transfer.BlockSize]) {
				t.Errorf("Block(%d) beside a holder = %d bytes, %v; want those of the holder", off, len(got), err)
			}
		}
		if got, err := owner.get(t.Context(), d); err != nil || !bytes.Equal(got, data) {
			t.Errorf("Get beside a holder = %d bytes, %v", len(got), err)
		}
		if got := up.sent.Load() - before; got != 0 {
			t.Errorf("upstream sent %d bytes of a blob that a live node holds; want none", got)
		}
	})
}

func TestASuccessorThatIsAskedForARangeAsksWhoHasTheBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 4 * mib
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{}}
		data, d := dataWithSuccessor(t, "owner", "asker", "successor", size)
		up.blobs[d] = data
		owner := unreachable("owner")
		holder := lab.startNode("holder", up)
		if _, err := holder.get(t.Context(), d); err != nil {
			t.Fatal(err)
		}
		holder.awaitStored(t, d)
		// The successor itself does not find the owner lost: only the node that asks it does.
		successor := lab.startNode("successor", up, owner, holder.self)
		asker := lab.startNode("asker", up, owner, successor.self)
		before := up.sent.Load()
		if _, err := asker.block(t.Context(), d, size, 2*mib); !errors.Is(err, transfer.ErrSwarm) {
			t.Errorf("Block through a successor beside a holder = %v; want ErrSwarm", err)
		}
		if got := up.sent.Load() - before; got != 0 {
			t.Errorf("upstream sent %d bytes of a blob that a live node holds; want none", got)
		}
	})
}

func TestManyBlocksOfABlobAskTheMembersOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 6 * mib
		data, d := dataOwnedBy(t, "owner", "asked", size)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		asked := &countingNode{id: "asked"}
		owner := lab.startNode("owner", up, asked.listen(lab))
		for off := int64(0); off < size; off += transfer.BlockSize {
			got, err := owner.block(t.Context(), d, size, off)
			if err != nil || !bytes.Equal(got, data[off:off+transfer.BlockSize]) {
				t.Errorf("Block(%d) = %d bytes, %v", off, len(got), err)
			}
		}
		if got := asked.holdings.Load(); got != 1 {
			t.Errorf("a member was asked %d times for %d blocks; want once", got, size/transfer.BlockSize)
		}
	})
}

func TestWithoutFallbackNoBlockIsReadByANodeThatReachesNobody(t *testing.T) {
	t.Parallel()
	const size = 4 * mib
	data, d := dataOwnedBy(t, "owner", "asker", size)
	for name, c := range map[string]struct {
		fallback bool
		want     error
	}{"never": {false, oci.ErrUnavailable}, "direct": {true, nil}} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				lab := newLab(t)
				up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
				asker := lab.startNodeWith("asker", up, func(c2 *nodeConfig) {
					c2.tracker.UpstreamFallback = c.fallback
				}, unreachable("owner"))
				_, err := asker.block(t.Context(), d, size, mib)
				if !errors.Is(err, c.want) {
					t.Errorf("Block of a node that reaches nobody = %v; want %v", err, c.want)
				}
				want := int64(0)
				if c.fallback {
					want = 1
				}
				if got := asker.Stats().Fallbacks; got != want || up.sent.Load() != want*mib {
					t.Errorf("%d fallbacks and %d bytes of the upstream; want %d and %d", got, up.sent.Load(), want, want*mib)
				}
			})
		})
	}
}

func TestABlockWhoseOwnerCannotReachTheUpstreamComesFromItsSuccessor(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 4 * mib
		data, d := dataWithSuccessor(t, "owner", "asker", "successor", size)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		cutOff := func(c *nodeConfig) { c.parts.Upstream = noUpstream{} }
		owner := lab.startNodeWith("owner", up, cutOff)
		successor := lab.startNode("successor", up)
		asker := lab.startNodeWith("asker", up, cutOff, owner.self, successor.self)
		got, err := asker.block(t.Context(), d, size, mib)
		if err != nil || !bytes.Equal(got, data[mib:2*mib]) {
			t.Errorf("Block of an owner without its upstream = %d bytes, %v; want those that the successor reads", len(got), err)
		}
		if s := asker.Stats(); s.Lost != 0 {
			t.Errorf("%d nodes counted as lost; want none, the owner has answered", s.Lost)
		}
	})
}

func TestARangeOfAnUpstreamWithoutRangesComesInOrder(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 48 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		data := randomBytes(1801, size)
		d := put(t, f, 1801, size, "library/rangeless")
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: d.String(), Do: hub.NoRange})
		slow(f, d, 32*mib)
		var asks []func() error
		for i, n := range f.Nodes {
			for k := range 3 {
				off := int64(30+4*k+i) * mib
				asks = append(asks, func() error {
					r := n.Ask(t.Context(), http.MethodGet, "library/rangeless/blobs/"+d.String(), "Range", fmt.Sprintf("bytes=%d-%d", off, off+999))
					if r.Status != http.StatusPartialContent || !bytes.Equal(r.Body, data[off:off+1000]) {
						return fmt.Errorf("GET of a range at %d = %d, %d bytes, %w", off, r.Status, r.Size, r.Err)
					}
					return nil
				})
			}
		}
		atOnce(t, asks[0])
		atOnce(t, asks[1:]...)
		// The one answer without a range has cost what the kernels held before it was closed.
		if got := crossed(f, d); got > size+12*mib {
			t.Errorf("upstream sent %d bytes for six ranges of a blob of %d; want about the blob once", got, size)
		}
	})
}

func TestBlocksCountAgainstUploadAndDownload(t *testing.T) {
	t.Parallel()
	const size = 12 * mib
	data, d := dataOwnedBy(t, "owner", "asker", size)
	for name, limit := range map[string]struct{ owner, asker peers.Config }{
		"upload":   {owner: peers.Config{Upload: 4 * mib}},
		"download": {asker: peers.Config{Download: 4 * mib}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				lab := newLab(t)
				up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
				owner := lab.startNodeWith("owner", up, func(c *nodeConfig) { c.peers.Upload = limit.owner.Upload })
				asker := lab.startNodeWith("asker", up, func(c *nodeConfig) { c.peers.Download = limit.asker.Download }, owner.self)
				start := time.Now()
				for off := int64(0); off < size; off += transfer.BlockSize {
					if _, err := asker.block(t.Context(), d, size, off); err != nil {
						t.Fatal(err)
					}
				}
				// 5 MiB go at once, which is the largest message; the others at 4 MiB a second.
				if took := time.Since(start); took < 1500*time.Millisecond {
					t.Errorf("12 MiB of blocks took %v at 4 MiB/s; want the limit kept", took)
				}
			})
		})
	}
}

func TestABlockIsNotReadOnAfterTheEngineHasStopped(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 4 * mib
		data, d := dataOwnedBy(t, "owner", "other", size)
		up := &hangingUpstream{memoryUpstream: &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}, entered: make(chan struct{}, 8)}
		store, err := blobstore.Open(blobstore.Default(t.TempDir()), slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = store.Close() }()
		owner, network := newRealNode(t, member.Member{ID: "owner", BootID: "boot", PeerAddr: "127.0.0.1:1"}, store, up, func(*nodeConfig) {})
		defer network.Close()
		ctx, cancel := context.WithCancel(t.Context())
		stopped, failed := make(chan struct{}), make(chan error, 1)
		go func() {
			defer close(stopped)
			_ = owner.Run(ctx)
		}()
		go func() {
			_, err := owner.block(t.Context(), d, size, mib)
			failed <- err
		}()
		<-up.entered
		cancel()
		<-stopped
		if got := up.reading.Load(); got != 0 {
			t.Errorf("%d blocks are being read after Run has returned; want none", got)
		}
		if err := <-failed; err == nil {
			t.Error("Block of an engine that stopped = nil; want an error")
		}
		if _, err := owner.block(t.Context(), d, size, 2*mib); !errors.Is(err, transfer.ErrStopped) {
			t.Errorf("Block of a stopped engine = %v; want ErrStopped", err)
		}
	})
}
