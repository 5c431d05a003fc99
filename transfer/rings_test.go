package transfer

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testsize"
)

// A splitFarm has two rings that never agree: by one of them node a owns every blob, by the other one node b.
type splitFarm struct {
	*testFarm
	a, b *testNode
	all  []*testNode // a, b, and n nodes with each ring
}

func newSplitFarm(t *testing.T, n int) *splitFarm {
	f := &splitFarm{testFarm: newTestFarm(t)}
	for _, id := range []string{"a", "b"} {
		f.all = append(f.all, f.add(id, t.TempDir()))
	}
	for i := range 2 * n {
		f.all = append(f.all, f.add(fmt.Sprintf("c%d", i), t.TempDir()))
	}
	f.a, f.b = f.all[0], f.all[1]
	for i, node := range f.all {
		node.known.set(f.all[i%2:i%2+1], f.all...)
		node.known.other = []string{f.all[len(f.all)-1-i%2].cfg.Self.ID} // one member with the other ring
	}
	time.Sleep(time.Minute) // the owners believe that they know all holders
	return f
}

// getAll lets nodes get a blob, each after its delay.
func (f *splitFarm) getAll(d oci.Digest, data []byte, delays map[*testNode]time.Duration) {
	var group sync.WaitGroup
	for n, delay := range delays {
		group.Go(func() {
			time.Sleep(delay)
			n.mustGet(f.t, d, data)
		})
	}
	group.Wait()
}

func TestTwoOwnersReadABlobOnceWhileRingsDiffer(t *testing.T) {
	for seed := range testsize.Pick[uint64](8, 20) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 1))
				f := newSplitFarm(t, r.IntN(3))
				f.up.delay, f.up.pace = time.Duration(r.IntN(200))*time.Millisecond, time.Duration(r.IntN(20))*time.Millisecond
				data, d, _ := randomBlob(1 + 300<<10 + r.IntN(8*mib))
				f.up.put(data)
				// During the read, and a little after it, when one of them has the whole blob.
				span := f.up.delay + time.Duration(len(data)>>18)*f.up.pace + 2*time.Second
				if seed%4 == 0 {
					span = 1 // all at the same moment
				}
				delays := make(map[*testNode]time.Duration)
				for _, n := range f.all {
					delays[n] = time.Duration(r.Int64N(int64(span)))
				}
				f.getAll(d, data, delays)
				if sent := f.up.sent.Load(); sent != int64(len(data)) {
					t.Errorf("the upstream sent %d bytes of %d; want each once (delays %v)", sent, len(data), delays)
				}
			})
		})
	}
}

func TestTwoOwnersReadARangeOnceWhileRingsDiffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSplitFarm(t, 0)
		f.up.delay = 30 * time.Millisecond
		data, d, _ := randomBlob(16 * mib)
		f.up.put(data)
		want := Want{Repository: testRepo, Digest: d}
		var group sync.WaitGroup
		for _, n := range f.all {
			group.Go(func() {
				for _, off := range []int64{9 * mib, 3 * mib, 15 * mib} {
					got, _, err := n.Block(t.Context(), want, int64(len(data)), off, min(BlockSize, int64(len(data))-off))
					if err == ErrSwarm { //nolint:errorlint // the other owner reads it: the client gets the blob from the swarm
						n.mustGet(t, d, data)
						return
					}
					if err != nil || !bytes.Equal(got, data[off:off+mib]) {
						t.Errorf("Block at %d at %s = %d bytes, %v; want the block", off, n.cfg.Self.ID, len(got), err)
					}
				}
			})
		}
		group.Wait()
		f.getAll(d, data, map[*testNode]time.Duration{f.a: 0, f.b: 0})
		if sent := f.up.sent.Load(); sent != int64(len(data)) {
			t.Errorf("the upstream sent %d bytes of %d; want each once", sent, len(data))
		}
	})
}

func TestANodeThatJoinedAnotherOwnerTakesOverWhatIsMissing(t *testing.T) {
	for seed := range uint64(10) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 2))
				f := newSplitFarm(t, 0)
				f.up.pace = 10 * time.Millisecond
				data, d, _ := randomBlob(8*mib + r.IntN(mib))
				f.up.put(data)
				go func() { _, _ = f.a.get(t.Context(), d) }()
				time.Sleep(50 * time.Millisecond)
				done := make(chan struct{})
				began := time.Now()
				go func() {
					defer close(done)
					f.b.mustGet(t, d, data)
				}()
				time.Sleep(100*time.Millisecond + time.Duration(r.IntN(150))*time.Millisecond)
				if got := f.b.Stats().UpstreamBytes; got != 0 {
					t.Fatalf("b read %d bytes of a blob that a reads", got)
				}
				had := f.b.find(d).pieceCount()
				f.a.stop()
				<-done
				if got, missing := f.b.Stats().UpstreamBytes, int64(len(data)-had*mib); got > missing {
					t.Errorf("b read %d bytes of %d; want no more than the %d that it did not have", got, len(data), missing)
				}
				if took := time.Since(began); took > 5*time.Second {
					t.Errorf("it took %v; want a dead owner to delay nobody for long", took)
				}
			})
		})
	}
}

func TestAColdPullWaitsForNoOtherNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c")
		data, d := f.ownedBy(all[0].known.View(), "a", 3*mib, "cold")
		time.Sleep(time.Minute) // all have announced their blobs
		f.cutOff("c", true)     // a question to all members would take a second
		all[2].stop()
		began := time.Now()
		all[1].mustGet(t, d, data)
		if took := time.Since(began); took > 0 {
			t.Errorf("a cold pull took %v; want it to wait for nothing but the upstream", took)
		}
	})
}
