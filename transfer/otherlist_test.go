package transfer

import (
	"bytes"
	"context"
	"errors"
	"io"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/transfer/piece"
)

// A listChange is a swarm that fetches nothing by itself. So a test decides at which moment a member changes the piece list.
type listChange struct {
	*blobSwarm
	data, evil     []byte // two pieces each
	honest, forged *piece.List
}

func newListChange(t *testing.T, f *testFarm) listChange {
	data, d, honest := randomBlob(2 * mib)
	f.up.put(data)
	evil := bytes.Repeat([]byte("evil"), len(data)/4)
	s := f.nodes("a")[0].idleSwarm(t, d)
	return listChange{s, data, evil, honest, listOf(d, evil, "mallory")}
}

// use passes a list of the member to the swarm, and returns the current exchange.
func (c listChange) use(t *testing.T, list *piece.List) *exchange {
	t.Helper()
	if err := c.useList(list, "mallory"); err != nil {
		t.Fatal(err)
	}
	return c.current()
}

// The old exchange is about to mark the swarm as whole.
func TestAListThatArrivesWithTheLastPieceIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newTestFarm(t))
		x := c.use(t, c.honest)
		for i := range 2 {
			if err := c.content.writePiece(x.list, i, c.data[i*mib:][:mib]); err != nil {
				t.Fatal(err)
			}
		}
		if c.use(t, c.forged) != x {
			t.Error("a forged list has replaced that of a complete blob")
		}
	})
}

func TestNoResponseIsCompletedByThePieceOfAnotherList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newTestFarm(t))
		if err := c.content.writePiece(c.use(t, c.forged).list, 0, c.evil[:mib]); err != nil {
			t.Fatal(err)
		}
		h := &Handle{swarm: c.blobSwarm, want: Want{Repository: testRepo, Digest: c.digest}}
		if err := h.openReader(); err != nil {
			t.Fatal(err)
		}
		defer h.closeReader()
		_, data := c.content.get()
		data.partial.GiveUp(1) // the member says that it has dropped the piece
		write := h.write
		h.write = func(ctx context.Context, w io.Writer, off, n int64) error {
			defer c.use(t, c.honest)
			return write(ctx, w, off, n)
		}
		var got bytes.Buffer
		if err := h.WriteRange(t.Context(), &got, 0, 2*mib); err == nil || got.Len() != mib {
			t.Errorf("WriteRange wrote %d bytes %.8q…, %v; want an error before the last piece", got.Len(), got.Bytes(), err)
		}
	})
}

func TestAPieceOfAnEarlierListProvesNothingInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.window = 2 * mib
		c := newListChange(t, f)
		earlier := c.use(t, c.honest)
		if err := c.content.writePiece(c.use(t, c.forged).list, 0, c.evil[:mib]); err != nil {
			t.Fatal(err)
		}
		if err := c.keepAlone(earlier, 1, c.data[mib:]); err != nil {
			t.Fatal(err)
		}
		if c.content.inMemory().Complete() {
			t.Error("the forged list counts as proven")
		}
	})
}

// The client's response began with a list without midstates. The next list says that no node has the piece any more.
func TestAListWithoutMidstatesChecksNoPieceOfTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newTestFarm(t))
		earlier := c.use(t, listWithoutMidstates(t, c.forged))
		c.use(t, c.honest)
		if _, err := c.readAlone(t.Context(), earlier, Want{Repository: testRepo, Digest: c.digest}, io.Discard, 0, mib); !errors.Is(err, errOtherList) {
			t.Errorf("readAlone = %v; want errOtherList", err)
		}
	})
}

// The member sends the true blob in one message. The swarm then has a proven list, which must not vouch for the old pieces.
func TestAWholeBlobProvesNoPieceOfAnEarlierList(t *testing.T) {
	c := newListChange(t, newTestFarm(t))
	x := c.use(t, c.forged)
	if err := c.content.writePiece(x.list, 0, c.evil[:mib]); err != nil {
		t.Fatal(err)
	}
	_, old := c.content.get()
	x.mu.Lock() // as while the exchange processes a long message of the member
	var inline sync.WaitGroup
	inline.Go(func() { _ = c.useSmall(c.data) })
	for c.current() == x {
		runtime.Gosched()
	}
	if _, err := old.partial.Readable(t.Context(), 0); err == nil {
		t.Error("clients can read a forged piece while the swarm has a proven list")
	}
	x.mu.Unlock()
	inline.Wait()
}

// The client asks for the whole blob in two ranges. It has a forged piece when the true list arrives (P2).
func TestRangesOfOneResponseComeFromOnePieceList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newTestFarm(t))
		if err := c.content.writePiece(c.use(t, c.forged).list, 0, c.evil[:mib]); err != nil {
			t.Fatal(err)
		}
		h := &Handle{swarm: c.blobSwarm, want: Want{Repository: testRepo, Digest: c.digest}}
		defer h.closeReader()
		if err := h.WriteRange(t.Context(), io.Discard, 0, mib); err != nil {
			t.Fatal(err)
		}
		list := c.use(t, c.honest).list
		if err := errors.Join(c.content.writePiece(list, 0, c.data[:mib]), c.content.writePiece(list, 1, c.data[mib:])); err != nil {
			t.Fatal(err)
		}
		if err := h.WriteRange(t.Context(), io.Discard, mib, mib); err == nil {
			t.Error("WriteRange of the last piece after a forged one = nil; want an error")
		}
	})
}

// The true last piece is on disk. A forged first piece that matches a later list must not make the blob whole.
func TestPiecesOfTwoListsDoNotMakeABlobWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newTestFarm(t))
		leavePieces(t, c.e.store, c.honest, c.data, 1)
		later := listWithoutMidstates(t, c.forged)
		leavePieces(t, c.e.store, later, nil) // as a request for a range does
		if err := c.content.writePiece(c.use(t, c.forged).list, 0, c.evil[:mib]); err != nil {
			t.Fatal(err)
		}
		if _, data := c.content.get(); data.partial.Complete() {
			t.Error("pieces of two lists count as the whole blob")
		}
	})
}
