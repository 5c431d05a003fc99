package farmtest

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A script is what a forger says about one blob. It does not change once the forger plays it.
type script struct {
	list     *piece.List
	data     []byte                         // the source of its pieces
	replies  []*transferpb.RegisterReply    // to each registration. Nil ends the call
	haves    *transferpb.Haves              // merged into its first message to a neighbour, which offers all pieces
	pieces   map[int]*transferpb.PieceReply // the replies that do not come from data
	located  *trackerpb.LocateReply
	ranges   []byte        // the source of its ranges. Without one they are zeros, and have no size
	replaced chan struct{} // closed when the forger plays the next script
}

// newScript returns the script of an owner that has data under the digest d, which does not have to match.
func newScript(d oci.Digest, data []byte) *script {
	size := int64(len(data))
	return scriptWithHeader(piece.Issue(d, size, piece.SizeFor(size), "forger").Header(), data)
}

func scriptWithHeader(h piece.Header, data []byte) *script {
	list, err := piece.FromHeader(h)
	if err != nil {
		panic(err)
	}
	hasher := piece.NewHasher(list)
	for i := range list.Count() {
		off, n := list.Bounds(i)
		_ = hasher.Piece(data[off : off+n]) // the last one fails when the data is forged
	}
	reply := &transferpb.RegisterReply{MidstatesFrom: 1, Midstates: list.Midstates(1), List: &transferpb.ListHeader{
		Digest:    h.Digest.String(),
		Size:      h.Size,
		PieceSize: h.PieceSize,
		Issuer:    h.Issuer,
		Nonce:     h.Nonce[:],
	}}
	if list.Count() == 1 {
		reply = &transferpb.RegisterReply{IsInline: true, Inline: data}
	}
	return &script{
		list:    list,
		data:    data,
		replies: []*transferpb.RegisterReply{reply},
		haves:   &transferpb.Haves{},
		pieces:  map[int]*transferpb.PieceReply{},
		located: &trackerpb.LocateReply{Whole: true},
	}
}

// withhold makes the forger answer that it is busy whenever it is asked for one of these pieces.
func (s *script) withhold(pieces ...int) *script {
	for _, i := range pieces {
		s.pieces[i] = &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_BUSY}
	}
	return s
}

// answer replaces the replies to registrations.
func (s *script) answer(replies ...*transferpb.RegisterReply) *script {
	s.replies = replies
	return s
}

func forgedBytes(n int) []byte { return bytes.Repeat([]byte{6}, n) }

// A forger answers the calls to a stolen agent by a script. The agent still runs, so that gossip and the ring have it.
type forger struct {
	peerspb.UnimplementedPeersServer
	trackerpb.UnimplementedTrackerServer
	transferpb.UnimplementedTransferServer

	node   *testfarm.Node
	server *grpc.Server
	script atomic.Pointer[script]
	known  sync.Map     // the ids of the nodes that have called
	lies   atomic.Int64 // answers with a list or with bytes
}

// startForger starts a farm of a server and two agents. A forger with the certificate of the last agent answers in its
// place.
func startForger(t *testing.T) (*testfarm.Farm, *forger) {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
	stolen := f.Nodes[2]
	l := f.Listen(stolen.Host, ":0")
	a := &forger{
		node:   stolen,
		server: grpc.NewServer(grpc.Creds(credentials.NewTLS(stolen.Steal().TLS(attacker.ProtocolGRPC)))),
	}
	a.play(newScript(oci.FromBytes(oci.SHA256, nil), forgedBytes(1)))
	peerspb.RegisterPeersServer(a.server, a)
	trackerpb.RegisterTrackerServer(a.server, a)
	transferpb.RegisterTransferServer(a.server, a)
	stolen.Stop()
	stolen.Config.PeerAdvertise = l.Addr().String()
	stolen.Start()
	var served sync.WaitGroup
	served.Go(func() { _ = a.server.Serve(l) })
	t.Cleanup(func() {
		a.server.Stop()
		served.Wait()
	})
	for _, n := range f.Others(stolen) {
		f.Eventually("the forger's address", func() bool {
			_, ok := a.known.Load(n.ID())
			return ok
		})
	}
	f.Settle()
	return f, a
}

// play replaces the script. Registrations that are open get the replies of the new one, if it is for the same blob.
func (a *forger) play(s *script) {
	s.replaced = make(chan struct{})
	if old := a.script.Swap(s); old != nil {
		close(old.replaced)
	}
}

// putBlob adds a blob that the forger owns to the upstream.
func (a *forger) putBlob(t *testing.T, f *testfarm.Farm, seed uint64, size int) ([]byte, oci.Digest) {
	t.Helper()
	data := testfarm.BytesOwnedBy(f, a.node, seed, size)
	return data, testfarm.PutData(t, f, testfarm.AppRepo, data)
}

// call returns clients with which the forger calls a node.
func (a *forger) call(n *testfarm.Node) *attacker.Target { return n.DialAs(a.node.Steal()) }

// registration returns the request with which a member asks for a blob of appRepo.
func registration(member *testfarm.Node, d oci.Digest) *transferpb.RegisterRequest {
	return &transferpb.RegisterRequest{
		Digest:     d.String(),
		Upstream:   oci.DockerHub,
		Repository: testfarm.AppRepo,
		Node:       &transferpb.Node{Id: member.ID(), Address: member.Config.PeerAdvertise},
	}
}

// register sends a registration, which lasts until ctx ends.
func register(
	ctx context.Context, t *testing.T, at *attacker.Target, q *transferpb.RegisterRequest,
) transferpb.Transfer_RegisterClient {
	t.Helper()
	stream, err := at.Transfer.Register(ctx)
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.Send(q) // Recv returns the reason of a failure
	return stream
}

// awaitList returns the first reply to a registration that has a piece list.
func awaitList(t *testing.T, stream transferpb.Transfer_RegisterClient) *transferpb.RegisterReply {
	t.Helper()
	for {
		reply, err := stream.Recv()
		if err != nil {
			t.Fatalf("Register = %v; want a piece list", err)
		}
		if reply.GetList() != nil {
			return reply
		}
	}
}

func (a *forger) Ping(context.Context, *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: a.node.ID()}, nil
}

func (a *forger) Announce(_ context.Context, q *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	a.known.Store(q.GetNode(), true)
	return &trackerpb.AnnounceReply{RingHash: q.GetRingHash()}, nil
}

// Locate says that the forger has everything, unless the script says otherwise.
func (a *forger) Locate(_ context.Context, q *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	if s := a.script.Load(); q.GetDigest() == s.list.Digest().String() {
		return s.located, nil
	}
	return &trackerpb.LocateReply{Whole: true}, nil
}

func (a *forger) Manifest(context.Context, *trackerpb.ManifestRequest) (*trackerpb.ManifestReply, error) {
	a.lies.Add(1)
	return &trackerpb.ManifestReply{Body: []byte(`{"schemaVersion":2}`)}, nil
}

func (a *forger) Register(stream transferpb.Transfer_RegisterServer) error {
	q, err := stream.Recv()
	if err != nil {
		return err
	}
	for s := a.script.Load(); q.GetDigest() == s.list.Digest().String(); s = a.script.Load() {
		a.lies.Add(1)
		for _, reply := range s.replies {
			if reply == nil {
				return nil
			}
			_ = stream.Send(reply) // the next heartbeat fails too
		}
		_ = stream.Send(&transferpb.RegisterReply{Neighbours: []string{a.node.ID()}})
		if err := sendHeartbeats(stream, s.replaced); err != nil {
			return err
		}
	}
	return nil
}

func sendHeartbeats(stream transferpb.Transfer_RegisterServer, until <-chan struct{}) error {
	for {
		select {
		case <-until:
			return nil
		case <-time.After(200 * time.Millisecond):
		}
		if err := stream.Send(&transferpb.RegisterReply{}); err != nil {
			return err
		}
	}
}

// Exchange agrees to whatever piece list the caller has.
func (a *forger) Exchange(stream transferpb.Transfer_ExchangeServer) error {
	q, err := stream.Recv()
	if err != nil {
		return err
	}
	s := a.script.Load()
	haves := &transferpb.Haves{
		Digest: q.GetDigest(),
		List:   q.GetList(),
		Header: q.GetHeader(),
		Node:   &transferpb.Node{Id: a.node.ID()},
		Bitmap: piece.FullBitmap(s.list.Count()).Bytes(),
	}
	proto.Merge(haves, s.haves)
	for err = stream.Send(haves); err == nil; {
		_, err = stream.Recv()
	}
	return nil
}

func (a *forger) Piece(_ context.Context, q *transferpb.PieceRequest) (*transferpb.PieceReply, error) {
	s, i := a.script.Load(), int(q.GetPiece())
	if q.GetDigest() != s.list.Digest().String() || i >= s.list.Count() { // a late request for the script before
		return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_ABSENT}, nil
	}
	if reply := s.pieces[i]; reply != nil {
		time.Sleep(50 * time.Millisecond) // the caller asks again at once, and each call costs real time
		return reply, nil
	}
	a.lies.Add(1)
	off, n := s.list.Bounds(i)
	return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: s.data[off : off+n]}, nil
}

func (a *forger) Range(_ context.Context, q *transferpb.RangeRequest) (*transferpb.PieceReply, error) {
	a.lies.Add(1)
	reply := &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: make([]byte, q.GetLength())}
	if from := a.script.Load().ranges; from != nil {
		reply.Size = int64(len(from))
		reply.Data = from[q.GetOffset():min(q.GetOffset()+q.GetLength(), reply.Size)]
	}
	return reply, nil
}

// Scatter never replies.
func (a *forger) Scatter(ctx context.Context, _ *transferpb.ScatterRequest) (*transferpb.ScatterReply, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// getWhole requests a blob of appRepo, and returns errWrongBytes when the response is complete and differs from data.
func getWhole(n *testfarm.Node, data []byte, header ...string) error {
	return testfarm.GetBytes(n, oci.FromBytes(oci.SHA256, data), data, header...)
}

// wholeRequests returns the ways to ask for all bytes of a blob in one response.
func wholeRequests(t *testing.T) map[string]func(*testfarm.Node, []byte) error {
	halves := func(data []byte) (first, second mirror.Span) {
		half := int64(len(data) / 2)
		return mirror.Span{N: half}, mirror.Span{Off: half, N: int64(len(data)) - half}
	}
	return map[string]func(*testfarm.Node, []byte) error{
		"no range":  func(n *testfarm.Node, data []byte) error { return getWhole(n, data) },
		"one range": func(n *testfarm.Node, data []byte) error { return getWhole(n, data, "Range", "bytes=0-") },
		"two ranges": func(n *testfarm.Node, data []byte) error {
			first, second := halves(data)
			return askParts(t, n, testfarm.AppRepo, data, first, second)
		},
		"two ranges, the last one first": func(n *testfarm.Node, data []byte) error {
			first, second := halves(data)
			return askParts(t, n, testfarm.AppRepo, data, second, first)
		},
	}
}

// wantSoon repeats a request until it works. A liar may make it fail at first, but never complete it with wrong bytes.
func wantSoon(t *testing.T, f *testfarm.Farm, lie string, get func() error) {
	t.Helper()
	f.Eventually("the blob after "+lie, func() bool {
		err := get()
		if errors.Is(err, testfarm.ErrCorruptData) {
			t.Fatalf("%s: %v", lie, err)
		}
		return err == nil
	})
}
