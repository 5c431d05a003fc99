package transfer

import (
	"bytes"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// apart gives every house a view by which the next one owns a blob, and finds such a blob. The views stay as they are.
func apart(t *testing.T, w *testFarm, data []byte, all ...*testNode) oci.Digest {
	t.Helper()
	for i, h := range all {
		next := all[(i+1)%len(all)]
		ghosts := []*testNode{next}
		h.known.set(ghosts, all...) // by this view that node alone is in the ring
	}
	d := oci.FromBytes(oci.SHA256, data)
	w.up.mu.Lock()
	defer w.up.mu.Unlock()
	w.up.blobs[d] = data
	return d
}

func TestNodesThatTakeEachOtherForTheOwnerDoNotWaitForever(t *testing.T) {
	for _, n := range []int{2, 3, 5} {
		for _, who := range []string{"all at once", "one after the other", "one alone"} {
			t.Run(fmt.Sprintf("%d nodes, %s", n, who), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := newTestFarm(t)
					var ids []string
					for i := range n {
						ids = append(ids, fmt.Sprintf("n%d", i))
					}
					all := w.nodes(ids...)
					data := bytes.Repeat([]byte("apart"), mib)
					d := apart(t, w, data, all...)
					time.Sleep(time.Minute) // every node believes that it knows all holders
					began := time.Now()
					done := make(chan error, n)
					askers := all
					if who == "one alone" {
						askers = all[n-1:]
					}
					for i, h := range askers {
						go func() {
							if who == "one after the other" {
								time.Sleep(time.Duration(i) * 100 * time.Millisecond)
							}
							got, err := h.get(t.Context(), d)
							if err == nil && !bytes.Equal(got, data) {
								err = fmt.Errorf("%d other bytes", len(got))
							}
							done <- err
						}()
					}
					for range askers {
						if err := <-done; err != nil {
							t.Error(err)
						}
					}
					if took := time.Since(began); took > 10*time.Second {
						t.Errorf("it took %v", took)
					}
					if sent := w.up.sent.Load(); sent != int64(len(data)) {
						t.Errorf("the upstream sent %d bytes of %d; want the blob once", sent, len(data))
					}
				})
			})
		}
	}
}

// A node has read a range of a blob while it took itself for the owner. The real owner and this node then wait for each other.
func TestNodesWithAPieceListDoNotWaitForEachOtherForever(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		all := w.nodes("a", "b")
		a, b := all[0], all[1]
		data, d := w.ownedBy(a.known.View(), "a", 5*mib, "range")
		b.known.set(all[1:], all...)
		if _, from, err := b.Block(t.Context(), Want{Repository: testRepo, Digest: d}, 5*mib, 2*mib, mib); err != nil || from != FromUpstream {
			t.Fatalf("Block = from %v, %v; want it from the upstream", from, err)
		}
		b.known.set(all, all...)
		began := time.Now()
		a.mustGet(t, d, data)
		if took := time.Since(began); took > 15*time.Second {
			t.Errorf("it took %v", took)
		}
	})
}

func TestAnOwnerForgetsAHolderThatHasNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c", "d")
		a, c := h[0], h[2]
		time.Sleep(time.Second)
		data, d := w.ownedBy(a.known.View(), "a", 3*mib, "stale")
		a.tracker.AddHolder(d, "b")
		a.tracker.AddHolder(d, "d")
		began := time.Now()
		got, err := c.get(t.Context(), d)
		if err != nil || !bytes.Equal(got, data) {
			t.Fatalf("get = %d bytes, %v; want the blob", len(got), err)
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("it took %v; want each stale holder to cost a round trip", took)
		}
		time.Sleep(time.Second)
		if left := a.tracker.Holders(d, []string{"c"}, 9); len(left) > 0 {
			t.Errorf("a still believes that %v have the blob", left)
		}
		if sent := w.up.sent.Load(); sent != 3*mib || a.Stats().UpstreamBytes != 3*mib {
			t.Errorf("the upstream sent %d bytes, %d of them to the owner; want the blob, to the owner", sent, a.Stats().UpstreamBytes)
		}
	})
}

func TestNodesRegisterWithTheHolderAndNotWithEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c", "d", "e")
		owner, holder := h[0], h[4]
		data, d := w.ownedBy(owner.known.View(), "a", 16*mib, "one swarm")
		holder.keep(t, data)
		time.Sleep(2 * time.Second) // the owner has heard of it
		done := make(chan error, 4)
		met := make(chan string, 4)
		for _, one := range h[:4] {
			go func() {
				handle, err := one.Get(Want{Repository: testRepo, Digest: d})
				if err != nil {
					done <- err
					return
				}
				defer func() { _ = handle.Close() }()
				if err = handle.Done(t.Context()); err == nil {
					met <- handle.swarm.route.owner()
				}
				done <- err
			}()
		}
		for range 4 {
			if err := <-done; err != nil {
				t.Fatal(err)
			}
		}
		for range 4 {
			if at := <-met; at != holder.cfg.Self.ID {
				t.Errorf("a node has met the swarm at %q; want the holder, and no chain", at)
			}
		}
		if sent := w.up.sent.Load(); sent != 0 {
			t.Errorf("the upstream sent %d bytes of what a node holds", sent)
		}
	})
}
