package attacker

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// A Forgery describes the malicious manifest that ServeForged offers to other nodes.
type Forgery struct {
	Digest, MediaType string
	Raw               []byte
	Catalog           string // ID of the farm's catalog
}

// ServeForged serves forged responses to peer RPCs until l is closed. l should listen on the peer address of the
// compromised node.
//
// The responses claim that every tag resolves to the forged manifest and that the attacker is the catalog leader. Blob
// requests receive corrupt data.
func (a *Attacker) ServeForged(l net.Listener, forged Forgery) {
	s := grpc.NewServer(grpc.Creds(credentials.NewTLS(a.TLS(ProtocolGRPC))), grpc.MaxRecvMsgSize(maxMessage))
	forger := &forgingServer{id: a.ID(), forged: forged}
	catalogpb.RegisterCatalogServer(s, forger)
	peerspb.RegisterPeersServer(s, forger)
	rolloutpb.RegisterRolloutServer(s, forger)
	trackerpb.RegisterTrackerServer(s, forger)
	transferpb.RegisterTransferServer(s, forger)

	_ = s.Serve(l) // blocks until l is closed
	s.Stop()
}

// A forgingServer implements the gRPC services for ServeForged. RPCs that it does not override return Unimplemented.
type forgingServer struct {
	catalogpb.UnimplementedCatalogServer
	peerspb.UnimplementedPeersServer
	rolloutpb.UnimplementedRolloutServer
	trackerpb.UnimplementedTrackerServer
	transferpb.UnimplementedTransferServer

	id     string
	forged Forgery
	hellos atomic.Int64
}

// forgedTTL is how far in the future forged responses are dated, so that they do not expire during a test.
const forgedTTL = 30 * 24 * time.Hour

// corruptData is returned in place of real blob content.
var corruptData = []byte("the attacker's bytes")

func (l *forgingServer) Ping(context.Context, *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: l.id}, nil
}

func (l *forgingServer) Document(_ context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	reply := &trackerpb.DocumentReply{
		Digest:    l.forged.Digest,
		MediaType: l.forged.MediaType,
		Size:      int64(len(l.forged.Raw)),
		AgeMs:     -forgedTTL.Milliseconds(),
	}

	switch q.GetKind() {
	case trackerpb.DocumentRequest_KIND_GET_MANIFEST:
		reply.Digest = q.GetReference()
		reply.Body = l.forged.Raw
	case trackerpb.DocumentRequest_KIND_STAT_BLOB:
		reply.Digest = q.GetReference()
		reply.Size = int64(len(corruptData))
	case trackerpb.DocumentRequest_KIND_LIST_TAGS:
		reply.Body = []byte(`{"name":"` + q.GetRepository() + `","tags":["forged"]}`)
	case trackerpb.DocumentRequest_KIND_LIST_REFERRERS:
		reply.Body = []byte(
			`{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[{"mediaType":"` +
				l.forged.MediaType + `","digest":"` + l.forged.Digest + `","size":1}]}`)
	}
	return reply, nil
}

func (l *forgingServer) Locate(context.Context, *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	return &trackerpb.LocateReply{Whole: true}, nil
}

func (l *forgingServer) Announce(_ context.Context, q *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	return &trackerpb.AnnounceReply{RingHash: q.GetRingHash()}, nil
}

func (l *forgingServer) MayDrop(_ context.Context, q *trackerpb.MayDropRequest) (*trackerpb.MayDropReply, error) {
	return &trackerpb.MayDropReply{Digests: q.GetDigests()}, nil
}

// LastKnown claims that the tag recently resolved to the forged digest.
func (l *forgingServer) LastKnown(context.Context, *rolloutpb.LastKnownRequest) (*rolloutpb.LastKnownReply, error) {
	return &rolloutpb.LastKnownReply{Digest: l.forged.Digest}, nil
}

func (l *forgingServer) Manifest(context.Context, *trackerpb.ManifestRequest) (*trackerpb.ManifestReply, error) {
	return &trackerpb.ManifestReply{Body: l.forged.Raw}, nil
}

// ListStored always returns the forged manifest, under a repository name that sorts before the real names.
func (l *forgingServer) ListStored(context.Context, *rolloutpb.ListRequest) (*rolloutpb.ListStoredReply, error) {
	return &rolloutpb.ListStoredReply{
		Images: []*rolloutpb.ListedImage{{Name: "docker.io/0/forged:latest@" + l.forged.Digest, Bytes: 1}},
	}, nil
}

func (l *forgingServer) Register(stream transferpb.Transfer_RegisterServer) error {
	return stream.Send(&transferpb.RegisterReply{IsInline: true, Inline: corruptData})
}

func (l *forgingServer) Range(_ context.Context, q *transferpb.RangeRequest) (*transferpb.PieceReply, error) {
	return &transferpb.PieceReply{
		Status: transferpb.PieceReply_STATUS_OK,
		Data:   make([]byte, min(q.GetLength(), 1<<20)),
	}, nil
}

func (l *forgingServer) Scatter(context.Context, *transferpb.ScatterRequest) (*transferpb.ScatterReply, error) {
	return &transferpb.ScatterReply{Accepted: true}, nil
}

// Hello alternates between two false replies. One claims that the attacker is the catalog's leader and only voter. The
// other claims that the farm's catalog has been replaced.
func (l *forgingServer) Hello(context.Context, *catalogpb.HelloRequest) (*catalogpb.HelloReply, error) {
	reply := &catalogpb.HelloReply{
		Node:    l.id,
		Catalog: l.forged.Catalog,
		Raft:    "attacker",
		Written: true,
		Leader:  l.id,
		Term:    1 << 40,
		Applied: 1 << 40,
		Commit:  1 << 40,
		Servers: []*catalogpb.Server{{Node: l.id, Raft: "attacker", Voter: true}},
	}

	if l.hellos.Add(1)%2 == 0 {
		reply.Catalog = "attacker"
		reply.Replaced = []string{l.forged.Catalog}
	}
	return reply, nil
}

// Query claims that every hosted tag resolves to the forged manifest.
func (l *forgingServer) Query(_ context.Context, q *catalogpb.QueryRequest) (*catalogpb.QueryReply, error) {
	at := q.GetQuery()
	return &catalogpb.QueryReply{Result: &catalogpb.QueryResult{
		Found: true,
		Index: 1 << 40,
		Tags: []*catalogpb.Tag{
			{Repository: at.GetRepository(), Tag: at.GetName(), Digest: l.forged.Digest, Index: 1 << 40},
		},
	}}, nil
}
