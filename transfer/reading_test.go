package transfer

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// noNode says that clients of this node want a blob.

// fillQueue takes all slots for the upstream of testRepo, until leave.
func fillQueue(p *readQueue) (leave func()) {
	var wanted atomic.Bool
	wanted.Store(true)
	var taken []*queueSlot
	for range p.perUpstream {
		taken = append(taken, p.apply(testRepo.Upstream, false, &wanted))
	}
	return func() {
		for _, t := range taken {
			p.leave(t)
		}
	}
}

func TestRangesReadWhileTheBlobIsQueuedAreNotReadAgain(t *testing.T) {
	for name, begun := range map[string]bool{"begun before": true, "without a list": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const size = 16 * mib
				w := newTestFarm(t)
				a := w.nodes("a")[0]
				data, d := w.ownedBy(a.known.View(), "a", size, "queue")
				want := int64(size)
				if begun {
					storeFirstPiece(t, a, data)
					want -= mib
				}
				leave := fillQueue(a.queue)
				type result struct {
					data []byte
					err  error
				}
				whole := make(chan result, 1)
				go func() {
					got, err := a.get(t.Context(), d)
					whole <- result{got, err}
				}()
				synctest.Wait()
				start := time.Now()
				for _, off := range []int64{2 * mib, 9 * mib} {
					got, _, err := a.Block(t.Context(), Want{Repository: testRepo, Digest: d}, size, off, mib)
					if err != nil || !bytes.Equal(got, data[off:off+mib]) {
						t.Fatalf("block at %d while the blob waits in the queue = %d bytes, %v", off, len(got), err)
					}
				}
				if took := time.Since(start); took > time.Second {
					t.Errorf("two blocks took %v; want them not to wait behind the blob", took)
				}
				leave()
				if r := <-whole; r.err != nil || !bytes.Equal(r.data, data) {
					t.Fatalf("get = %d bytes, %v; want the blob", len(r.data), r.err)
				}
				if sent := w.up.sent.Load(); sent != want {
					t.Errorf("the upstream sent %d bytes; want %d, each block once", sent, want)
				}
			})
		})
	}
}

// storeFirstPiece stores the first piece of a blob, as a read that was cut off does.
func storeFirstPiece(t *testing.T, h *testNode, data []byte) {
	t.Helper()
	l := piece.Issue(oci.FromBytes(oci.SHA256, data), int64(len(data)), mib, h.cfg.Self.ID)
	if err := piece.NewHasher(l).Piece(data[:mib]); err != nil {
		t.Fatal(err)
	}
	p, err := h.store.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	if err := p.WritePiece(0, data[:mib]); err != nil {
		t.Fatal(err)
	}
}

func TestTwoRepositoriesThatShareABlobReadABlockOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 4 * mib
		w := newTestFarm(t)
		a := w.nodes("a")[0]
		_, d := w.ownedBy(a.known.View(), "a", size, "shared")
		done := make(chan error, 2)
		w.up.delay = time.Second
		for _, path := range []string{"library/one", "library/two"} {
			go func() {
				want := Want{Repository: oci.Repository{Upstream: oci.DockerHub, Path: path}, Digest: d}
				_, _, err := a.Block(t.Context(), want, size, mib, mib)
				done <- err
			}()
		}
		for range 2 {
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
		if sent := w.up.sent.Load(); sent != mib {
			t.Errorf("the upstream sent %d bytes for two repositories; want the block once", sent)
		}
	})
}

func TestARangeDoesNotWaitForWholeBlobsOfANodeThatIsAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 4 * mib
		w := newTestFarm(t)
		h := w.nodes("a", "b")
		a := h[0]
		data, d := w.ownedBy(a.known.View(), "a", size, "cut off")
		w.cutOff("b", true)
		a.network.MarkLost(t.Context(), "b")
		w.up.stuck = make(map[oci.Digest]int)
		for i := range 4 { // more than may read the upstream at once for this reason
			stuck, other := w.ownedBy(a.known.View(), "b", 2*mib, string(rune('p'+i)))
			w.up.mu.Lock()
			w.up.stuck[other] = len(stuck) / 2
			w.up.mu.Unlock()
			h, err := a.Get(Want{Repository: testRepo, Digest: other})
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = h.Close() }()
		}
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		got, _, err := a.Block(ctx, Want{Repository: testRepo, Digest: d}, size, mib, mib)
		if err != nil || !bytes.Equal(got, data[mib:2*mib]) {
			t.Errorf("block beside whole blobs = %d bytes, %v; want it at once", len(got), err)
		}
	})
}

func TestABlobFetchedAheadByAnotherNodeWaitsForAClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b")
		a, b := h[0], h[1]
		time.Sleep(time.Second)
		data, d := w.ownedBy(a.known.View(), "a", 4*mib, "ahead")
		var not atomic.Bool
		for range a.queue.ahead {
			defer a.queue.leave(a.queue.apply("another", false, &not))
		}
		ahead, err := b.Get(Want{Repository: testRepo, Digest: d, Ahead: true})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = ahead.Close() }()
		time.Sleep(5 * time.Second)
		if sent := w.up.sent.Load(); sent != 0 {
			t.Errorf("the upstream sent %d bytes of what is fetched ahead elsewhere; want it to wait", sent)
		}
		start := time.Now()
		if got, err := b.get(t.Context(), d); err != nil || !bytes.Equal(got, data) {
			t.Fatalf("get = %d bytes, %v; want the blob", len(got), err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("the client waited for %v; want the owner to hear of it", took)
		}
	})
}
