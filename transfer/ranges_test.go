package transfer

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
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

// A forgingOwner answers requests for ranges with forged bytes.
type forgingOwner struct {
	transferpb.UnimplementedTransferServer
}

func (forgingOwner) Range(_ context.Context, q *transferpb.RangeRequest) (*transferpb.PieceReply, error) {
	return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: bytes.Repeat([]byte("evil"), int(q.GetLength())/4)}, nil
}

// newMalloryFarm returns a farm in which all nodes but mallory are trusted.
func newMalloryFarm(t *testing.T) *testFarm {
	f := newTestFarm(t)
	f.change = func(_ string, c *nodeConfig) { c.trusted = func(id string) bool { return id != "mallory" } }
	return f
}

func TestAnOrdinaryOwnerIsNotAskedForRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		f.hostile = map[string]transferpb.TransferServer{"mallory": forgingOwner{}}
		all := f.nodes("a", "b", "mallory")
		data, d := f.ownedBy(all[0].known.View(), "mallory", 3*mib, "forged")
		w := Want{Repository: testRepo, Digest: d, Size: int64(len(data))}
		block, _, err := all[0].Block(t.Context(), w, w.Size, 0, BlockSize)
		if err != nil || !bytes.Equal(block, data[:BlockSize]) {
			t.Errorf("Block = %.8q…, %v; want the bytes of the blob", block, err)
		}
	})
}

// getPart reads n bytes from off as a client that sends Range does, once the blob comes from its swarm.
func (n *testNode) getPart(ctx context.Context, w Want, off, size int64) ([]byte, error) {
	h, err := n.Get(w)
	if err != nil {
		return nil, err
	}
	defer func() { _ = h.Close() }()
	var out bytes.Buffer
	err = h.ReadyPart(ctx, off, size)
	if err == nil {
		err = h.WriteRange(ctx, &out, off, size)
	}
	return out.Bytes(), err
}

// Mallory leads the swarm of a blob. Its pieces match its piece list, and both are forged. It never sends the last piece, which
// would show that.
func TestForgedPiecesThatMatchAForgedListReachNoClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 5 * mib
		f := newMalloryFarm(t)
		lies := &memoryUpstream{blobs: make(map[oci.Digest][]byte), stuck: make(map[oci.Digest]int)}
		change := f.change
		f.change = func(id string, c *nodeConfig) {
			if change(id, c); id == "mallory" {
				c.parts.Upstream, c.parts.Documents = lies, lies
			}
		}
		all := f.nodes("a", "b", "mallory")
		a := all[0]
		data, d := f.ownedBy(a.known.View(), "mallory", size, "forged")
		lies.blobs[d], lies.stuck[d] = bytes.Repeat([]byte("evil"), size/4), size-mib
		w := Want{Repository: testRepo, Digest: d, Size: size}
		h, err := a.Get(w)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = h.Close() }()
		if err := h.Ready(t.Context(), 2*mib); err != nil {
			t.Fatal(err)
		}
		short, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if got, err := a.getPart(short, w, 2*mib, 1000); err == nil || len(got) > 0 {
			t.Errorf("a part of a blob that mallory forges = %.8q…, %v; want nothing", got, err)
		}
		for _, n := range all[:2] {
			if got, _, err := n.Block(t.Context(), w, size, 2*mib, BlockSize); !errors.Is(err, ErrSwarm) {
				t.Errorf("Block at %s of a blob that mallory forges = %.8q…, %v; want ErrSwarm", n.cfg.Self.ID, got, err)
			}
		}
		if got, err := a.getPart(t.Context(), w, 2*mib, 1000); err != nil || !bytes.Equal(got, data[2*mib:][:1000]) {
			t.Errorf("the part when mallory has sent nothing for long = %.8q…, %v; want the bytes of the blob", got, err)
		}
	})
}

// The pieces of a fetch that was given up stay on disk, and the list that they match may be forged.
func TestPiecesOfAnOrdinaryMembersListAreNotTrustedAfterARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		data, d, honest := randomBlob(5 * mib)
		f.up.put(data)
		evil := bytes.Repeat([]byte("evil"), len(data)/4)
		for name, c := range map[string]struct {
			data []byte
			from string
			want error
		}{"own list": {data, "", nil}, "list of a member": {evil, "mallory", ErrSwarm}} {
			dir := t.TempDir()
			n := f.add("a", dir)
			list := honest
			if c.from != "" {
				list = listWithoutMidstates(t, honest)
				if err := list.Extend(1, listOf(oci.FromBytes(oci.SHA256, c.data), c.data, c.from).Midstates(1)); err != nil {
					t.Fatal(err)
				}
			}
			leavePieces(t, n.store, list, c.data, 0, 1, 2)
			n.stop()
			n = f.add("a", dir)
			got, _, err := n.Block(t.Context(), Want{Repository: testRepo, Digest: d}, int64(len(data)), mib, BlockSize)
			if !errors.Is(err, c.want) || err == nil && !bytes.Equal(got, data[mib:2*mib]) {
				t.Errorf("%s: Block = %.8q…, %v; want the bytes of the blob, or %v", name, got, err, c.want)
			}
			n.stop()
		}
	})
}

func TestAPartOfABlobThatATrustedNodeReadsArrivesBeforeTheRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 9 * mib
		f := newMalloryFarm(t)
		all := f.nodes("a", "b", "mallory")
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

func TestPartsOfABlobThatATrustedNodeHasAreReadThere(t *testing.T) {
	for _, repo := range []oci.Repository{testRepo, hostedRepo} {
		for _, holder := range []string{"a", "b", "mallory"} {
			synctest.Test(t, func(t *testing.T) {
				const size = 9 * mib
				f := newMalloryFarm(t)
				change := f.change
				f.change = func(id string, c *nodeConfig) {
					change(id, c)
					c.parts.Hosted = func(r oci.Repository) bool { return r == hostedRepo }
				}
				all := f.nodes("a", "b", "mallory", "client")
				data, d := blobOwnedBy(t, all[0].known.View(), "a", size, "held")
				for _, n := range all {
					if n.cfg.Self.ID == holder {
						n.keep(t, data)
					}
				}
				time.Sleep(time.Second) // for the announcement
				client := all[3]
				got, from, err := client.Block(t.Context(), Want{Repository: repo, Digest: d}, size, 8*mib, BlockSize)
				if holder == "mallory" {
					if !errors.Is(err, ErrSwarm) {
						t.Errorf("Block of a blob of %v that mallory has = %d bytes, %v; want ErrSwarm", repo, len(got), err)
					}
					return
				}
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

// Mallory sends a forged first piece that matches its forged list. It says that the last piece has left its memory, so the digest is
// never verified.
func TestAMemberThatDropsTheLastPieceForgesNoRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		mallory := &hostileServer{}
		f.hostile = map[string]transferpb.TransferServer{"mallory": mallory}
		a := f.nodes("a", "mallory")[0]
		data, d := f.ownedBy(a.known.View(), "mallory", 2*mib, "dropped")
		evil := bytes.Repeat([]byte("evil"), len(data)/4)
		list := listOf(d, evil, "mallory")
		id, header := list.ID(), encodeHeader(list.Header())
		*mallory = hostileServer{
			register: &transferpb.RegisterReply{List: header, MidstatesFrom: 1, Midstates: list.Midstates(1), Neighbours: []string{"mallory"}},
			haves:    &transferpb.Haves{List: id[:], Header: header, Bitmap: []byte{1}, Dropped: []uint32{1}, Node: &transferpb.Node{Id: "mallory", Address: "mallory"}},
			piece:    &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: evil[:mib]},
		}
		w := Want{Repository: testRepo, Digest: d, Size: 2 * mib}
		got, err := a.getPart(t.Context(), w, 0, 1000)
		if err != nil && len(got) == 0 { // the first request may fail, when it exposes the list
			synctest.Wait() // for the end of that fetch
			got, err = a.getPart(t.Context(), w, 0, 1000)
		}
		if err != nil || !bytes.Equal(got, data[:1000]) {
			t.Errorf("a part of the blob = %.8q…, %v; want the bytes of the blob", got, err)
		}
	})
}

// The list stays on disk with its pieces, also after the member was revoked.
func TestAMembersListWithAWrongSizeKeepsNobodyFromRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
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
