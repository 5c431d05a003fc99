package transfer

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// RegisterService registers the Transfer service with the peer gRPC server, which must use the options from
// peers.Network. The Piece and Scatter RPCs are also served on lanes (dedicated data connections).
func (mgr *Manager) RegisterService(s *grpc.Server) {
	newPiece := func() *transferpb.PieceRequest { return &transferpb.PieceRequest{} }
	newRange := func() *transferpb.RangeRequest { return &transferpb.RangeRequest{} }
	newScatter := func() *bulk.Message { return &bulk.Message{Head: &transferpb.ScatterRequest{}} }

	desc := transferpb.Transfer_ServiceDesc
	desc.Methods = slices.Clone(desc.Methods)
	for i := range desc.Methods {
		switch desc.Methods[i].MethodName {
		case "Piece":
			desc.Methods[i].Handler = handler(transferpb.Transfer_Piece_FullMethodName, newPiece, mgr.handlePiece)
			mgr.peers.HandleOnLanes(transferpb.Transfer_Piece_FullMethodName, desc.Methods[i].Handler)
		case "Range":
			desc.Methods[i].Handler = handler(transferpb.Transfer_Range_FullMethodName, newRange, mgr.handleRange)
		case "Scatter":
			desc.Methods[i].Handler = handler(transferpb.Transfer_Scatter_FullMethodName, newScatter, mgr.handleScatter)
			mgr.peers.HandleOnLanes(transferpb.Transfer_Scatter_FullMethodName, desc.Methods[i].Handler)
		}
	}

	s.RegisterService(&desc, mgr)
}

// handler returns a gRPC handler that decodes each request into a message from newRequest and calls serve with it.
// Unlike the generated handler, it avoids copying piece data.
func handler[Q, R any](
	call string, newRequest func() Q, serve func(context.Context, Q) (R, error),
) grpc.MethodHandler {
	handle := func(ctx context.Context, q any) (any, error) { return serve(ctx, q.(Q)) }
	return func(srv any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
		q := newRequest()
		if err := decode(q); err != nil {
			return nil, err
		}

		if next == nil {
			return handle(ctx, q)
		}
		return next(ctx, q, &grpc.UnaryServerInfo{Server: srv, FullMethod: call}, handle)
	}
}

func (mgr *Manager) handlePiece(ctx context.Context, q *transferpb.PieceRequest) (*bulk.Message, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}

	absent := &bulk.Message{Head: &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_ABSENT}}
	done, err := mgr.enter()
	if err != nil {
		return absent, nil
	}
	defer done()

	s := mgr.servingSwarm(ctx, q.GetDigest())
	if s == nil {
		return absent, nil
	}
	return s.local.current().SendPiece(ctx, q)
}

// handleScatter verifies and stores an unsolicited piece.
func (mgr *Manager) handleScatter(ctx context.Context, b *bulk.Message) (*transferpb.ScatterReply, error) {
	defer b.Free()
	q := b.Head.(*transferpb.ScatterRequest)
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}

	done, err := mgr.enter()
	if err != nil {
		return &transferpb.ScatterReply{}, nil
	}
	defer done()

	s := mgr.servingSwarm(ctx, q.GetDigest())
	if s == nil {
		return &transferpb.ScatterReply{}, nil
	}
	return s.local.current().ReceiveScatter(ctx, b, s.rootPath.find(q.GetNode()) != nil)
}

// Exchange shares piece availability with a neighbour, in both directions, until either side closes the stream.
func (mgr *Manager) Exchange(stream transferpb.Transfer_ExchangeServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := peerid.Check(stream.Context(), first.GetNode().GetId()); err != nil {
		return err
	}

	done, err := mgr.enter()
	if err != nil {
		return status.Error(codes.Unavailable, "the transfer service is not running")
	}
	defer done()

	s := mgr.servingSwarm(stream.Context(), first.GetDigest())
	if s == nil || first.GetNode().GetId() == "" {
		return status.Error(codes.NotFound, "this node is not transferring the blob")
	}
	return s.local.current().Accept(stream, first)
}

// servingSwarm returns the swarm for a blob that a peer requested, or nil if the blob cannot be served. It starts a
// swarm if necessary, provided that the blob is at least partly on disk. The peer may have received the piece list
// before this node, so servingSwarm waits up to timing.MaxHedgeDelay for the list.
func (mgr *Manager) servingSwarm(ctx context.Context, digest string) *blobSwarm {
	d, err := oci.ParseDigest(digest)
	if err != nil {
		return nil
	}

	s := mgr.find(d)
	if s == nil {
		if _, err := mgr.store.Stat(d); err != nil && !mgr.store.HasPartial(d) {
			return nil
		}

		s, err = mgr.swarm(BlobRequest{Digest: d, serveOnly: true})
		if err != nil {
			return nil
		}
		s.demand.release()
	}

	ctx, cancel := context.WithTimeout(ctx, timing.MaxHedgeDelay)
	defer cancel()
	if s.life.await(ctx, s.local.listed) != nil {
		return nil
	}

	return s
}

// parseTarget parses the digest and repository in a peer's request. The repository must belong to the farm or to a
// configured upstream.
func (mgr *Manager) parseTarget(digest, upstream, path string) (oci.Digest, oci.Repository, error) {
	d, err := oci.ParseDigest(digest)
	if err != nil {
		return oci.Digest{}, oci.Repository{}, err
	}

	repo, err := oci.ParseRepository(upstream, path)
	if err != nil {
		return oci.Digest{}, oci.Repository{}, err
	}

	if !mgr.isHosted(repo) && mgr.connectionsTo(repo) < 0 {
		return oci.Digest{}, oci.Repository{}, fmt.Errorf("%w: upstream %.100q is not configured",
			oci.ErrNameUnknown, upstream)
	}

	return d, repo, nil
}
