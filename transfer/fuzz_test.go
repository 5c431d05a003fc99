package transfer

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/piece"
)

// marshal encodes a message for a fuzz test's seeds.
func marshal(f *testing.F, m proto.Message) []byte {
	f.Helper()
	raw, err := proto.Marshal(m)
	if err != nil {
		f.Fatal(err)
	}
	return raw
}

// FuzzCalls sends the messages of a member that speaks the protocol by hand. Whatever it sends, the node answers in time and
// serves others afterwards.
func FuzzCalls(f *testing.F) {
	data, d, list := randomBlob(3 * mib)
	small, inline, _ := randomBlob(1000)
	id, digest, self := list.ID(), d.String(), &transferpb.Node{Id: "mallory", Address: "mallory"}
	for _, q := range []*transferpb.RegisterRequest{
		{Digest: digest, Upstream: oci.DockerHub, Repository: "library/app", Node: self, Size: 3 * mib},
		{Digest: inline.String(), Upstream: oci.DockerHub, Repository: "library/app", Node: self, Size: -1, Ahead: true},
		{Digest: digest, Upstream: oci.DockerHub, Repository: "library/app", Node: self, List: encodeHeader(list.Header()), Have: []byte{5}, Midstates: make([]byte, 31), Neighbours: -5},
		{Digest: digest, Upstream: oci.DockerHub, Repository: "library/app", Node: self, Lost: []string{"a", "", "x"}, Tried: []string{"a"}, RingHash: 1},
		{Digest: digest, Upstream: oci.DockerHub, Repository: "library/app", Node: self, Neighbours: -1 << 31, More: true},
		{Digest: digest, Node: self, Complete: true, More: true, Stalled: true, Wanted: true},
	} {
		f.Add(0, marshal(f, q))
	}
	f.Add(1, marshal(f, &transferpb.Haves{Digest: digest, List: id[:], Header: encodeHeader(list.Header()), Bitmap: []byte{7}, Node: self, Load: -1 << 31, Pieces: []uint32{1, 1 << 31}}))
	f.Add(1, marshal(f, &transferpb.Haves{Digest: digest, List: id[:], Bitmap: []byte{255}, Node: self, Seeding: true}))
	f.Add(2, marshal(f, &transferpb.PieceRequest{Digest: digest, List: id[:], Piece: -1, Node: "mallory", Urgent: true}))
	f.Add(2, marshal(f, &transferpb.PieceRequest{Digest: digest, List: id[:], Piece: 1 << 30, Node: "mallory", OnlySource: true}))
	f.Add(3, marshal(f, &transferpb.RangeRequest{Digest: digest, Upstream: oci.DockerHub, Repository: "library/app", Size: 3 * mib, Offset: mib, Length: mib, Node: "mallory"}))
	f.Add(3, marshal(f, &transferpb.RangeRequest{Digest: digest, Upstream: oci.DockerHub, Repository: "library/app", Size: 1 << 62, Offset: 1 << 61, Length: 1, Node: "mallory"}))
	f.Add(4, marshal(f, &transferpb.PushRequest{Digest: digest, List: id[:], Piece: 2, Node: "mallory", Data: make([]byte, mib)}))
	f.Add(4, marshal(f, &transferpb.PushRequest{Digest: digest, List: id[:], Piece: -1, Node: "mallory"}))
	f.Fuzz(func(t *testing.T, call int, raw []byte) {
		synctest.Test(t, func(t *testing.T) {
			farm := newTestFarm(t)
			all := farm.nodes("a", "mallory")
			farm.up.put(data)
			farm.up.put(small)
			h, err := all[0].Get(Want{Repository: testRepo, Digest: d}) // so that the messages meet a swarm
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = h.Close() }()
			conn, err := all[1].network.Conn("a")
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			sendRaw(ctx, transferpb.NewTransferClient(conn), call, raw)
			if ctx.Err() != nil {
				t.Error("the call was not answered within a minute")
			}
			cancel()
			all[0].mustGet(t, d, data)
			all[0].mustGet(t, inline, small)
		})
	})
}

// sendRaw decodes a message and sends it with the call of that number, twice where the call is a stream. It returns when the
// node has answered twice, or the call has ended.
func sendRaw(ctx context.Context, c transferpb.TransferClient, call int, raw []byte) {
	switch call {
	case 0:
		q := &transferpb.RegisterRequest{}
		if s, err := c.Register(ctx); err == nil && proto.Unmarshal(raw, q) == nil {
			_, _ = s.Send(q), s.Send(q)
			_, _ = s.Recv()
			_, _ = s.Recv()
		}
	case 1:
		q := &transferpb.Haves{}
		if s, err := c.Exchange(ctx); err == nil && proto.Unmarshal(raw, q) == nil {
			_, _ = s.Send(q), s.Send(q)
			_, _ = s.Recv()
		}
	case 2:
		q := &transferpb.PieceRequest{}
		if proto.Unmarshal(raw, q) == nil {
			_, _ = c.Piece(ctx, q)
		}
	case 3:
		q := &transferpb.RangeRequest{}
		if proto.Unmarshal(raw, q) == nil {
			_, _ = c.Range(ctx, q)
		}
	case 4:
		q := &transferpb.PushRequest{}
		if proto.Unmarshal(raw, q) == nil {
			_, _ = c.Push(ctx, q)
		}
	}
}

// FuzzReplies answers as the owner of a blob. It can make a pull fail, but no client gets a complete wrong blob (P2).
func FuzzReplies(f *testing.F) {
	view := ring.NewBuilder(64).Update([]member.Member{{ID: "a", Egress: true}, {ID: "mallory", Egress: true}})
	data, d := blobOwnedBy(f, view, "mallory", 3*mib, "replies")
	list := listOf(d, data, "mallory")
	id, header, midstates := list.ID(), encodeHeader(list.Header()), list.Midstates(1)
	honest := hostileServer{
		register: &transferpb.RegisterReply{List: header, MidstatesFrom: 1, Midstates: midstates, Neighbours: []string{"mallory"}},
		haves:    &transferpb.Haves{List: id[:], Header: header, Bitmap: []byte{7}, Node: &transferpb.Node{Id: "mallory", Address: "mallory"}},
		piece:    &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_BUSY},
	}
	large := encodeHeader(piece.Issue(d, 300<<30, piece.MaxSize, "mallory").Header())
	for _, r := range []*transferpb.RegisterReply{
		{},
		{List: header, MidstatesFrom: 1, Midstates: make([]byte, len(midstates)), Neighbours: []string{"mallory", "a", "x", ""}},
		{List: header, MidstatesFrom: -1, Midstates: midstates},
		{List: large},
		{List: encodeHeader(piece.Issue(d, 0, mib, "mallory").Header())},
		{IsInline: true, Inline: []byte("other bytes")},
		{Redirect: "mallory", Members: []byte{1, 2, 3}},
		{Redirect: "a"},
		{Redirect: "x"},
		{WaitsFor: []string{"a"}},
		{WaitsFor: []string{"mallory", "a", "b"}},
		{Error: peers.EncodeError(oci.ErrNotFound)},
		{Error: peers.EncodeError(&oci.MismatchError{Digest: d, Piece: -1})},
	} {
		f.Add(0, marshal(f, r))
	}
	f.Add(1, marshal(f, &transferpb.Haves{Header: header, Bitmap: []byte{255}, Pieces: []uint32{0, 3, 1 << 31}, Load: -5}))
	f.Add(1, marshal(f, &transferpb.Haves{List: id[:], Header: header, Bitmap: []byte{0}, Seeding: true}))
	f.Add(2, marshal(f, &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: make([]byte, mib), Load: -1 << 31}))
	f.Add(2, marshal(f, &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: make([]byte, 1)}))
	f.Fuzz(func(t *testing.T, call int, raw []byte) {
		mallory := honest
		for i, m := range []proto.Message{&transferpb.RegisterReply{}, &transferpb.Haves{}, &transferpb.PieceReply{}} {
			if i != call {
				continue
			}
			if proto.Unmarshal(raw, m) != nil {
				t.Skip("no message")
			}
			switch m := m.(type) {
			case *transferpb.RegisterReply:
				mallory.register = m
			case *transferpb.Haves:
				mallory.haves = m
			case *transferpb.PieceReply:
				mallory.piece = m
			}
		}
		synctest.Test(t, func(t *testing.T) {
			farm := newTestFarm(t)
			farm.hostile = map[string]transferpb.TransferServer{"mallory": mallory}
			a := farm.nodes("a", "mallory")[0]
			farm.up.put(data)
			for range 3 {
				if got, err := a.get(t.Context(), d); err == nil && !bytes.Equal(got, data) {
					t.Fatalf("get = %d wrong bytes", len(got))
				}
			}
		})
	})
}

// mustGetSoon fails the test when a node gets wrong bytes without an error, or fails five times.
func (n *testNode) mustGetSoon(t *testing.T, d oci.Digest, data []byte) {
	t.Helper()
	var err error
	for range 5 {
		var got []byte
		if got, err = n.get(t.Context(), d); err == nil && !bytes.Equal(got, data) {
			t.Fatalf("get = %d wrong bytes", len(got))
		}
		if err == nil {
			return
		}
	}
	t.Errorf("get = %v, five times; want the blob from the upstream", err)
}

// FuzzTrackerReplies answers the questions of a blob's owner as its successor, while the owner reads the upstream. Whatever it
// answers, clients get no wrong blob, and soon the right one.
func FuzzTrackerReplies(f *testing.F) {
	view := ring.NewBuilder(64).Update([]member.Member{{ID: "a", Egress: true}, {ID: "mallory", Egress: true}})
	data, d := blobOwnedBy(f, view, "a", 2*mib, "overtaken")
	forged := listOf(d, make([]byte, len(data)), "mallory")
	f.Add(marshal(f, &trackerpb.LocateReply{Whole: true}))
	f.Add(marshal(f, &trackerpb.LocateReply{Reading: true, Claim: true, HasPieces: true, Owner: "x", Claims: []string{"a", ""}}))
	for _, list := range []*piece.List{forged, piece.Issue(d, 0, mib, "a"), piece.Issue(d, 1, mib, "a")} {
		raw, err := list.MarshalBinary()
		if err != nil {
			f.Fatal(err)
		}
		f.Add(marshal(f, &trackerpb.LocateReply{List: raw, Have: []byte{1}}))
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		synctest.Test(t, func(t *testing.T) {
			farm := newTestFarm(t)
			farm.liars = map[string]trackerpb.TrackerServer{"mallory": hostileTracker{reply: raw, from: time.Now().Add(time.Second)}}
			farm.hostile = map[string]transferpb.TransferServer{"mallory": hostileServer{register: &transferpb.RegisterReply{Redirect: "a"}}}
			a := farm.nodes("a", "mallory")[0]
			farm.up.put(data)
			farm.up.pace = time.Second
			a.mustGetSoon(t, d, data)
		})
	})
}

// FuzzMayDropReply answers as the owner of a blob that a node wants to evict. No answer makes the node evict another blob.
func FuzzMayDropReply(f *testing.F) {
	view := ring.NewBuilder(64).Update([]member.Member{{ID: "a", Egress: true}, {ID: "mallory", Egress: true}})
	_, d := blobOwnedBy(f, view, "mallory", 100, "evicted")
	f.Add(marshal(f, &trackerpb.MayDropReply{Digests: []string{d.String(), d.String(), "", oci.FromBytes(oci.SHA256, nil).String()}}))
	f.Fuzz(func(t *testing.T, raw []byte) {
		synctest.Test(t, func(t *testing.T) {
			farm := newTestFarm(t)
			farm.liars = map[string]trackerpb.TrackerServer{"mallory": hostileTracker{reply: raw}}
			a := farm.nodes("a", "mallory")[0]
			if got := a.tracker.MayDrop(t.Context(), []oci.Digest{d}); len(got) > 1 || len(got) == 1 && got[0] != d {
				t.Errorf("MayDrop(%s) = %v; want that blob or none", d, got)
			}
		})
	})
}

// FuzzPushReply registers with the owner of a blob and answers its pushes. Whatever it answers, another node gets the blob.
func FuzzPushReply(f *testing.F) {
	view := ring.NewBuilder(64).Update([]member.Member{{ID: "a", Egress: true}, {ID: "b", Egress: true}, {ID: "mallory", Egress: true}})
	data, d := blobOwnedBy(f, view, "a", 2*mib, "pushed")
	f.Add(marshal(f, &transferpb.PushReply{}))
	f.Add(marshal(f, &transferpb.PushReply{Accepted: true, Had: true}))
	f.Fuzz(func(t *testing.T, raw []byte) {
		synctest.Test(t, func(t *testing.T) {
			farm := newTestFarm(t)
			pushed, onPush := context.WithTimeout(t.Context(), time.Minute)
			defer onPush()
			farm.hostile = map[string]transferpb.TransferServer{"mallory": hostileReceiver{reply: raw, onPush: onPush}}
			all := farm.nodes("a", "b", "mallory")
			farm.up.put(data)
			conn, err := all[2].network.Conn("a")
			if err != nil {
				t.Fatal(err)
			}
			stream, err := transferpb.NewTransferClient(conn).Register(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			self := &transferpb.Node{Id: "mallory", Address: "mallory"}
			err = stream.Send(&transferpb.RegisterRequest{Digest: d.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Node: self})
			if <-pushed.Done(); !errors.Is(pushed.Err(), context.Canceled) {
				t.Fatalf("no push within a minute after Send = %v", err)
			}
			all[1].mustGetSoon(t, d, data)
		})
	})
}

// A hostileReceiver answers each push with the same bytes, and calls onPush.
type hostileReceiver struct {
	transferpb.UnimplementedTransferServer
	reply  []byte
	onPush func()
}

func (h hostileReceiver) Push(ctx context.Context, _ *transferpb.PushRequest) (*transferpb.PushReply, error) {
	h.onPush()
	r := &transferpb.PushReply{}
	return r, errors.Join(proto.Unmarshal(h.reply, r), sleep.For(ctx, time.Second/10)) // virtual time passes between pushes
}

// A hostileTracker answers calls with the same bytes. Before the time from, it says that it has nothing of a blob.
type hostileTracker struct {
	trackerpb.UnimplementedTrackerServer
	reply []byte
	from  time.Time
}

func (h hostileTracker) Locate(context.Context, *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	r := &trackerpb.LocateReply{}
	if time.Now().Before(h.from) {
		return r, nil
	}
	return r, proto.Unmarshal(h.reply, r)
}

func (h hostileTracker) Announce(context.Context, *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	r := &trackerpb.AnnounceReply{}
	return r, proto.Unmarshal(h.reply, r)
}

func (h hostileTracker) MayDrop(context.Context, *trackerpb.MayDropRequest) (*trackerpb.MayDropReply, error) {
	r := &trackerpb.MayDropReply{}
	return r, proto.Unmarshal(h.reply, r)
}

// A hostileServer gives the same answer to every call of a kind, and never ends a stream.
type hostileServer struct {
	transferpb.UnimplementedTransferServer
	register *transferpb.RegisterReply
	haves    *transferpb.Haves
	piece    *transferpb.PieceReply
}

func (h hostileServer) Register(s transferpb.Transfer_RegisterServer) error {
	return answerForever(s.Context(), func() error { return s.Send(h.register) })
}

func (h hostileServer) Exchange(s transferpb.Transfer_ExchangeServer) error {
	return answerForever(s.Context(), func() error { return s.Send(h.haves) })
}

func (h hostileServer) Piece(context.Context, *transferpb.PieceRequest) (*transferpb.PieceReply, error) {
	return h.piece, nil
}

// answerForever calls send twice a second until it fails or ctx ends.
func answerForever(ctx context.Context, send func() error) error {
	for {
		if err := errors.Join(send(), sleep.For(ctx, time.Second/2)); err != nil {
			return err
		}
	}
}
