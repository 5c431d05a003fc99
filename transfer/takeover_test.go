package transfer

import (
	"bytes"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// leavePart stores pieces of a blob with the piece list of an earlier owner.
func leavePart(t *testing.T, s *blobstore.Store, data []byte, pieces ...int) {
	t.Helper()
	leavePieces(t, s, listOf(oci.FromBytes(oci.SHA256, data), data, "an earlier owner"), data, pieces...)
}

func TestPiecesOfAnEarlierRunAreNotFetchedAgain(t *testing.T) {
	for name, asks := range map[string]int{"asked for by a third node": 2, "asked for by that node": 1, "asked for by the owner": 0} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newTestFarm(t)
				h := w.nodes("a", "b", "c")
				a, b := h[0], h[1]
				data, d := w.ownedBy(a.known.View(), "a", 8*mib, "left")
				leavePart(t, b.store, data, 0, 2, 3, 6)
				time.Sleep(time.Second)
				got, err := h[asks].get(t.Context(), d)
				if err != nil || !bytes.Equal(got, data) {
					t.Fatalf("get = %d bytes, %v; want the blob", len(got), err)
				}
				if sent := w.up.sent.Load(); sent != 4*mib {
					t.Errorf("the upstream sent %d bytes; want the 4 pieces that no node had", sent)
				}
			})
		})
	}
}

func TestAnUnannouncedPartIsFoundWhenItsHolderRegisters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c")
		a, b := h[0], h[1]
		time.Sleep(time.Second)
		data, d := w.ownedBy(a.known.View(), "a", 8*mib, "unsaid")
		leavePart(t, b.store, data, 1, 4)
		got, err := b.get(t.Context(), d)
		if err != nil || !bytes.Equal(got, data) {
			t.Fatalf("get = %d bytes, %v; want the blob", len(got), err)
		}
		if sent := w.up.sent.Load(); sent != 6*mib {
			t.Errorf("the upstream sent %d bytes; want the 6 pieces that no node had", sent)
		}
	})
}

func TestANodeThatOnlyServesPiecesFetchesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b")
		a, b := h[0], h[1]
		data, d := w.ownedBy(a.known.View(), "a", 8*mib, "lent")
		leavePart(t, b.store, data, 0, 1)
		time.Sleep(time.Second)
		if _, err := a.get(t.Context(), d); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		if _, err := b.store.Stat(d); err == nil {
			t.Error("the node that lent two pieces has fetched the rest")
		}
		if b.find(d) != nil {
			t.Error("the node still lends a minute later")
		}
		if !b.store.HasPartial(d) {
			t.Error("the node no longer has the pieces that it served")
		}
		if sent := w.up.sent.Load(); sent != 6*mib {
			t.Errorf("the upstream sent %d bytes; want 6 pieces", sent)
		}
		if got, err := b.get(t.Context(), d); err != nil || !bytes.Equal(got, data) {
			t.Errorf("get at the node that lent = %d bytes, %v; want the blob", len(got), err)
		}
	})
}

func TestWhenAnOwnerStopsTheOthersFinishTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c", "d")
		data, d := f.ownedBy(all[0].known.View(), "a", 24*mib, "half")
		f.up.pace = 10 * time.Millisecond
		time.Sleep(time.Minute)
		began := time.Now()
		var group sync.WaitGroup
		for _, n := range all[1:] {
			group.Go(func() { n.mustGet(t, d, data) })
		}
		time.Sleep(505 * time.Millisecond) // between two reads of the upstream
		missing := piece.FullBitmap(24)
		for _, n := range all[1:] {
			has := n.find(d).current().offered()
			for i := range has.Len() {
				if has.Has(i) {
					missing.Clear(i)
				}
			}
		}
		before := f.up.sent.Load()
		all[0].stop()
		group.Wait()
		if took := time.Since(began); took > 3*time.Second {
			t.Errorf("it took %v; want about the 1 s that the upstream needs", took)
		}
		// The owner's last reads, of a quarter piece on each of its connections, end after the stop.
		if sent := f.up.sent.Load() - before; sent > int64(missing.Count()+1)*mib || missing.Count() > 16 {
			t.Errorf("the upstream sent %d bytes after the stop, %d before; the other nodes lacked %d pieces", sent, before, missing.Count())
		}
	})
}

// TestAnOwnerThatWasFrozenReadsOnlyWhatNobodyHas freezes the owner of a blob while all nodes fetch it. The successor goes on. When the
// owner continues, the others have more of the blob, or all of it.
func TestAnOwnerThatWasFrozenReadsOnlyWhatNobodyHas(t *testing.T) {
	for name, frozenFor := range map[string]time.Duration{"until the others are done": 15 * time.Second, "while the successor reads": 5 * time.Second} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				all := f.nodes("a", "b", "c", "d")
				data, d := f.ownedBy(all[0].known.View(), "a", 48*mib, "frozen")
				f.up.pace = 50 * time.Millisecond // 5 MiB a second
				time.Sleep(time.Minute)
				var group sync.WaitGroup
				for _, n := range all {
					group.Go(func() { n.mustGet(t, d, data) })
				}
				time.Sleep(2 * time.Second)
				thaw := f.freeze("a")
				time.Sleep(frozenFor)
				thaw()
				group.Wait()
				// What the owner has requested and not passed on is read twice, and what it reads until it looks around.
				if sent := f.up.sent.Load(); sent > int64(len(data))*5/4 {
					t.Errorf("the upstream sent %d bytes of a blob of %d", sent, len(data))
				}
			})
		})
	}
}

// Each of seven hosts is replaced by one with a new id and an empty disk. The old ones keep their places on the ring, and calls
// to them get no answer. Gossip notices the loss of one only after the new host has pulled (P1, P3, P13).
func TestWhileAllHostsAreReplacedPullsAreFastAndEachBlobCrossesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		onRing := f.nodes("a", "b", "c", "d", "e", "f", "g")
		live := slices.Clone(onRing)
		var blobs [][]byte
		unique := int64(0)
		pullAll := func(n *testNode, within time.Duration) {
			t.Helper()
			for _, data := range blobs {
				began := time.Now()
				n.mustGet(t, f.up.put(data), data)
				if took := time.Since(began); took > within {
					t.Errorf("a pull at %s took %v; want at most %v", n.cfg.Self.ID, took, within)
				}
			}
			if sent := f.up.sent.Load(); sent != unique {
				t.Fatalf("after the pulls at %s the upstream has sent %d bytes; want %d", n.cfg.Self.ID, sent, unique)
			}
		}
		for round := range len(live) {
			for _, size := range []int{1000, 2000, 3000, 300 << 10} { // only the newest host will have these
				data, _, _ := randomBlob(size + round)
				blobs, unique = append(blobs, data), unique+int64(len(data))
			}
			pullAll(live[len(live)-1], 50*time.Millisecond)

			old := live[0]
			old.stop()
			f.cutOff(old.cfg.Self.ID, true)
			fresh := f.add(fmt.Sprint("new-", round), t.TempDir())
			onRing, live = append(onRing, fresh), append(live[1:], fresh)
			for _, n := range live {
				n.known.set(onRing, onRing...)
				n.known.setGone(onRing[:round]...)
			}
			pullAll(fresh, 4*time.Second) // before any announcement has reached it

			for _, n := range live {
				n.known.setGone(old)
			}
			time.Sleep(15 * time.Second)
		}
	})
}
