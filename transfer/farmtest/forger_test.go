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

// A script defines the responses that a malicious peer sends for one blob. It must not be modified after it is passed
// to forger.play.
type script struct {
	list     *piece.List
	data     []byte                         // content returned by Piece
	replies  []*transferpb.RegisterReply    // sent for each registration; a nil entry closes the stream
	haves    *transferpb.Haves              // merged into the first Exchange message, which offers all pieces
	pieces   map[int]*transferpb.PieceReply // overrides the replies for individual pieces
	located  *trackerpb.LocateReply
	ranges   []byte        // content returned by Range; if nil, Range returns zeros and omits the size
	replaced chan struct{} // closed when the forger switches to another script
}

// newScript returns a script that serves data as the blob d. The data does not have to match the digest.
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
		_ = hasher.Piece(data[off : off+n]) // fails on the last piece if the data is forged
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

// withhold makes the malicious peer respond with STATUS_BUSY to requests for the given pieces.
func (s *script) withhold(pieces ...int) *script {
	for _, i := range pieces {
		s.pieces[i] = &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_BUSY}
	}
	return s
}

// withReplies sets the replies that the malicious peer sends to Register RPCs.
func (s *script) withReplies(replies ...*transferpb.RegisterReply) *script {
	s.replies = replies
	return s
}

func forgedBytes(n int) []byte { return bytes.Repeat([]byte{6}, n) }

// A forger impersonates a compromised agent and sends scripted responses to RPCs. The real agent keeps running, so that
// it remains in the gossip membership and the hash ring.
type forger struct {
	peerspb.UnimplementedPeersServer
	trackerpb.UnimplementedTrackerServer
	transferpb.UnimplementedTransferServer

	node      *testfarm.Node
	server    *grpc.Server
	script    atomic.Pointer[script]
	known     sync.Map     // IDs of the nodes that have called Announce
	responses atomic.Int64 // number of responses that contained a piece list or data
	ranges    atomic.Int64 // number of Range calls that requested data
	scatters  atomic.Int64 // number of Scatter calls
}

// startForger starts a farm with one server and two agents. It returns the farm and a malicious peer that impersonates
// the last agent, using that agent's certificate.
func startForger(t *testing.T) (*testfarm.Farm, *forger) {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
	compromised := f.Nodes[2]

	l := f.Listen(compromised.Host, ":0")
	a := &forger{
		node:   compromised,
		server: grpc.NewServer(grpc.Creds(credentials.NewTLS(compromised.Steal().TLS(attacker.ProtocolGRPC)))),
	}
	a.play(newScript(oci.FromBytes(oci.SHA256, nil), forgedBytes(1)))
	peerspb.RegisterPeersServer(a.server, a)
	trackerpb.RegisterTrackerServer(a.server, a)
	transferpb.RegisterTransferServer(a.server, a)

	compromised.Stop()
	compromised.Config.PeerAdvertise = l.Addr().String()
	compromised.Start()

	var served sync.WaitGroup
	served.Go(func() { _ = a.server.Serve(l) })
	t.Cleanup(func() {
		a.server.Stop()
		served.Wait()
	})

	for _, n := range f.Others(compromised) {
		f.Eventually("the node to contact the forger", func() bool {
			_, ok := a.known.Load(n.ID())
			return ok
		})
	}
	f.Settle()
	return f, a
}

// play makes the malicious peer send the responses in s from now on, including on Register streams that are already
// open for the same blob.
func (a *forger) play(s *script) {
	s.replaced = make(chan struct{})
	if old := a.script.Swap(s); old != nil {
		close(old.replaced)
	}
}

// putBlob adds a blob to the upstream, choosing the content so that the hash ring assigns it to the malicious peer.
func (a *forger) putBlob(t *testing.T, f *testfarm.Farm, seed uint64, size int) ([]byte, oci.Digest) {
	t.Helper()
	data := testfarm.BytesOwnedBy(f, a.node, seed, size)
	return data, testfarm.PutData(t, f, testfarm.AppRepo, data)
}

// dial connects to n with the compromised agent's certificate and returns the RPC clients.
func (a *forger) dial(n *testfarm.Node) *attacker.Target { return n.DialAs(a.node.Steal()) }

// registration returns a Register request from member for the blob d in testfarm.AppRepo.
func registration(member *testfarm.Node, d oci.Digest) *transferpb.RegisterRequest {
	return &transferpb.RegisterRequest{
		Digest:     d.String(),
		Upstream:   oci.DockerHub,
		Repository: testfarm.AppRepo,
		Node:       &transferpb.Node{Id: member.ID(), Address: member.Config.PeerAdvertise},
	}
}

// register opens a Register stream and sends q. The stream stays open until ctx is cancelled.
func register(
	ctx context.Context, t *testing.T, at *attacker.Target, q *transferpb.RegisterRequest,
) transferpb.Transfer_RegisterClient {
	t.Helper()
	stream, err := at.Transfer.Register(ctx)
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.Send(q) // Recv reports any error
	return stream
}

// awaitList reads from stream and returns the first reply that contains a piece list.
func awaitList(t *testing.T, stream transferpb.Transfer_RegisterClient) *transferpb.RegisterReply {
	t.Helper()
	for {
		reply, err := stream.Recv()
		if err != nil {
			t.Fatalf("receiving from the Register stream failed: %v; want a reply with a piece list", err)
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

// Locate returns the scripted reply for the script's blob, and claims to have a complete copy of any other blob.
func (a *forger) Locate(_ context.Context, q *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	if s := a.script.Load(); q.GetDigest() == s.list.Digest().String() {
		return s.located, nil
	}
	return &trackerpb.LocateReply{Whole: true}, nil
}

func (a *forger) Manifest(context.Context, *trackerpb.ManifestRequest) (*trackerpb.ManifestReply, error) {
	a.responses.Add(1)
	return &trackerpb.ManifestReply{Body: []byte(`{"schemaVersion":2}`)}, nil
}

func (a *forger) Register(stream transferpb.Transfer_RegisterServer) error {
	q, err := stream.Recv()
	if err != nil {
		return err
	}

	for s := a.script.Load(); q.GetDigest() == s.list.Digest().String(); s = a.script.Load() {
		a.responses.Add(1)
		for _, reply := range s.replies {
			if reply == nil {
				return nil
			}
			_ = stream.Send(reply) // sendHeartbeats detects a broken stream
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

// Exchange accepts the caller's piece list without checking it, and by default claims to have every piece.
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
	s := a.script.Load()
	i := int(q.GetPiece())
	if q.GetDigest() != s.list.Digest().String() || i >= s.list.Count() { // late request for the previous script
		return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_ABSENT}, nil
	}
	if reply := s.pieces[i]; reply != nil {
		time.Sleep(50 * time.Millisecond) // throttle the caller's immediate retries to save CPU time
		return reply, nil
	}

	a.responses.Add(1)
	off, n := s.list.Bounds(i)
	return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: s.data[off : off+n]}, nil
}

func (a *forger) Range(_ context.Context, q *transferpb.RangeRequest) (*transferpb.PieceReply, error) {
	a.responses.Add(1)
	if q.GetLength() > 0 {
		a.ranges.Add(1)
	}

	reply := &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: make([]byte, q.GetLength())}
	if from := a.script.Load().ranges; from != nil {
		reply.Size = int64(len(from))
		reply.Data = from[q.GetOffset():min(q.GetOffset()+q.GetLength(), reply.Size)]
	}
	return reply, nil
}

// Scatter simulates a hung peer by blocking until the call is cancelled.
func (a *forger) Scatter(ctx context.Context, _ *transferpb.ScatterRequest) (*transferpb.ScatterReply, error) {
	a.scatters.Add(1)
	<-ctx.Done()
	return nil, ctx.Err()
}

// getWhole requests a blob from testfarm.AppRepo. It returns testfarm.ErrCorruptData if the response is complete but
// differs from data.
func getWhole(n *testfarm.Node, data []byte, header ...string) error {
	return testfarm.GetBytes(n, oci.FromBytes(oci.SHA256, data), data, header...)
}

// wholeRequests returns functions that each fetch an entire blob in one request, using different Range headers.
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
			return getRanges(t, n, testfarm.AppRepo, data, first, second)
		},
		"two ranges in reverse order": func(n *testfarm.Node, data []byte) error {
			first, second := halves(data)
			return getRanges(t, n, testfarm.AppRepo, data, second, first)
		},
	}
}

// retryUntilOK calls get until it succeeds. It tolerates errors, but fails the test if a response completes with
// corrupt data.
func retryUntilOK(t *testing.T, f *testfarm.Farm, scenario string, get func() error) {
	t.Helper()
	f.Eventually("a successful GET in scenario: "+scenario, func() bool {
		err := get()
		if errors.Is(err, testfarm.ErrCorruptData) {
			t.Fatalf("%s: GET = %v; want the correct blob or an aborted response", scenario, err)
		}
		return err == nil
	})
}
