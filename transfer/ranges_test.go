package transfer

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestARangeIsReadWithTheWholeBlobOnlyIfThatReachesItSoon(t *testing.T) {
	_, d, list := randomBlob(64 * mib)
	list = listWithoutMidstates(t, list)
	n := openNode(t, nil)
	for name, c := range map[string]struct {
		active, queued bool
		asked, piece   int
		want           bool
	}{
		"nothing is read":                             {false, false, 0, 0, false},
		"the next piece":                              {true, false, 0, 0, true},
		"far ahead, nothing is requested yet":         {true, false, 0, shortRequest, false},
		"the last requested piece":                    {true, false, 40, 39, true},
		"a piece of the next request":                 {true, false, 40, 40 + shortRequest - 1, true},
		"behind the next request":                     {true, false, 40, 40 + shortRequest, false},
		"everything is requested at once":             {true, false, wholeBlob, 63, true},
		"the next piece of a blob that is in a queue": {true, true, 0, 0, false},
	} {
		s := n.idleSwarm(t, d)
		s.exchange = n.idleExchange(t, list, blobData{})
		s.reading.change(func(r *readState) { r.active, r.queued, r.asked = c.active, c.queued, c.asked })
		if got := s.isComing(int64(c.piece) * mib); got != c.want {
			t.Errorf("%s: isComing(piece %d) = %v; want %v", name, c.piece, got, c.want)
		}
	}
}

// getPart reads n bytes from off as a client that sends Range does, once the blob comes from its swarm.
func (n *testNode) getPart(ctx context.Context, w Want, off, size int64) ([]byte, error) {
	h, err := n.Get(w)
	if err != nil {
		return nil, err
	}
	defer func() { _ = h.Close() }()
	var out bytes.Buffer
	err = h.Ready(ctx, off)
	if err == nil {
		err = h.WriteRange(ctx, &out, off, size)
	}
	return out.Bytes(), err
}

func TestAPartOfABlobThatIsBeingReadArrivesBeforeTheRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 9 * mib
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c")
		data, d := f.ownedBy(all[0].known.View(), "a", size, "early")
		f.up.stuck[d] = size - mib
		for _, n := range all[1:] {
			got, err := n.getPart(t.Context(), Want{Repository: testRepo, Digest: d, Size: size}, mib+5, 3*mib)
			if err != nil || !bytes.Equal(got, data[mib+5:][:3*mib]) {
				t.Errorf("a part at %s = %d bytes, %v; want it although the upstream sends no end", n.cfg.Self.ID, len(got), err)
			}
		}
	})
}

func TestPartsOfABlobThatANodeHasAreReadThere(t *testing.T) {
	for _, repo := range []oci.Repository{testRepo, hostedRepo} {
		for _, holder := range []string{"a", "b"} {
			synctest.Test(t, func(t *testing.T) {
				const size = 9 * mib
				f := newTestFarm(t)
				f.change = func(_ string, c *nodeConfig) {
					c.parts.Hosted = func(r oci.Repository) bool { return r == hostedRepo }
				}
				all := f.nodes("a", "b", "c", "client")
				data, d := blobOwnedBy(t, all[0].known.View(), "a", size, "held")
				for _, n := range all {
					if n.cfg.Self.ID == holder {
						n.keep(t, data)
					}
				}
				time.Sleep(time.Second) // for the announcement
				client := all[3]
				got, from, err := client.Block(t.Context(), Want{Repository: repo, Digest: d}, size, 8*mib, BlockSize)
				if err != nil || from != FromPeer || !bytes.Equal(got, data[8*mib:]) {
					t.Errorf("Block of a blob of %v that %s has = %d bytes from %v, %v; want them from there", repo, holder, len(got), from, err)
				}
				if got := client.Stats().ReceivedBytes; got != BlockSize {
					t.Errorf("the client's node has received %d bytes for a block of %d", got, int64(BlockSize))
				}
			})
		}
	}
}

func TestAListOnDiskWithAWrongSizeKeepsNobodyFromRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		a := f.nodes("a")[0]
		data, d := f.ownedBy(a.known.View(), "a", 4*mib, "short")
		leavePieces(t, a.store, listOf(d, data[:2*mib], "mallory"), data, 0)
		w := Want{Repository: testRepo, Digest: d, Size: 4 * mib}
		if _, _, err := a.Block(t.Context(), w, w.Size, 3*mib, BlockSize); !errors.Is(err, ErrSwarm) {
			t.Errorf("Block = %v; want ErrSwarm, because only a fetch replaces the list", err)
		}
		f.up.delay = time.Second // the client sees the wrong list
		if got, err := a.getPart(t.Context(), w, 3*mib, 1000); err != nil || !bytes.Equal(got, data[3*mib:][:1000]) {
			t.Errorf("a part behind the end of the list = %d bytes, %v; want the bytes of the blob", len(got), err)
		}
	})
}

func TestARangeBeyondASmallBlobInMemoryFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.window = mib
		all := f.nodes("a", "b")
		_, d := f.ownedBy(all[0].known.View(), "b", 100, "small")
		h, err := all[0].Get(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = h.Close() }()
		if err := h.Done(t.Context()); err != nil {
			t.Fatal(err)
		}
		for _, n := range []int64{101, mib} {
			if err := h.WriteRange(t.Context(), &bytes.Buffer{}, 0, n); err == nil {
				t.Errorf("WriteRange of %d bytes of 100 = nil; want an error", n)
			}
		}
	})
}
