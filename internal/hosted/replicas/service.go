package replicas

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

const keysPerMessage = 64 << 10

type service struct {
	replicaspb.UnimplementedReplicasServer
	r *Replicator
}

// List sends this server's inventory, unless the caller already has the current version.
func (s *service) List(q *replicaspb.ListRequest, stream grpc.ServerStreamingServer[replicaspb.ListReply]) error {
	latest := s.r.local.inventory()
	if latest.version == q.GetVersion() {
		return nil
	}
	if len(latest.keys) == 0 {
		return stream.Send(&replicaspb.ListReply{Version: latest.version})
	}

	for keys := range slices.Chunk(latest.keys, keysPerMessage) {
		if err := stream.Send(&replicaspb.ListReply{Version: latest.version, Keys: keys}); err != nil {
			return err
		}
	}
	return nil
}

// Keep marks the given blobs as hosted and recently used. The reply indicates which of them this server has.
func (s *service) Keep(_ context.Context, q *replicaspb.KeepRequest) (*replicaspb.KeepReply, error) {
	digests, err := parseDigests(q.GetDigests())
	if err != nil {
		return nil, err
	}
	reply := &replicaspb.KeepReply{}
	for _, d := range digests {
		reply.Kept = append(reply.Kept, s.r.local.keep(d) == nil)
	}
	return reply, nil
}

// Store receives one blob.
func (s *service) Store(stream grpc.ClientStreamingServer[replicaspb.Part, replicaspb.StoreReply]) error {
	err := s.r.local.receive(stream.Context(), stream.RecvMsg)
	if blobstore.IsFull(err) {
		return status.Error(codes.ResourceExhausted, err.Error())
	}
	if err != nil {
		return status.Error(codes.Aborted, err.Error())
	}
	return stream.SendAndClose(&replicaspb.StoreReply{})
}

// Fetch sends one blob.
func (s *service) Fetch(q *replicaspb.FetchRequest, stream grpc.ServerStreamingServer[replicaspb.Part]) error {
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	return s.r.local.read(d, false, func(head *replicaspb.Part_Head, from source) error {
		return sendParts(stream.Context(), stream.SendMsg, &s.r.peers.buffers, head, from)
	})
}

// Collect runs a garbage collection on this server.
func (s *service) Collect(ctx context.Context, q *replicaspb.CollectRequest) (*replicaspb.CollectReply, error) {
	unlinked, err := parseDigests(q.GetUnlinked())
	if err != nil {
		return nil, err
	}
	return s.r.collect(ctx, q.GetDryRun(), unlinked).reply()
}

// Remove deletes the given blobs from this server, unless they are needed.
func (s *service) Remove(ctx context.Context, q *replicaspb.RemoveRequest) (*replicaspb.CollectReply, error) {
	digests, err := parseDigests(q.GetDigests())
	if err != nil {
		return nil, err
	}
	return s.r.Remove(ctx, digests).reply()
}

func (c Collected) reply() (*replicaspb.CollectReply, error) {
	if c.Err != nil {
		return nil, status.Error(codes.Aborted, c.Err.Error())
	}
	return &replicaspb.CollectReply{Blobs: c.Blobs, Bytes: c.Bytes, Young: c.InGracePeriod, Kept: c.Kept}, nil
}

// ConfirmLoss reports whether every known server confirms that it has no replica of a blob.
func (s *service) ConfirmLoss(
	ctx context.Context, q *replicaspb.ConfirmLossRequest,
) (*replicaspb.ConfirmLossReply, error) {
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	return s.r.assess(ctx, q.GetRepository(), d), nil
}

func parseDigests(texts []string) ([]oci.Digest, error) {
	digests, err := oci.ParseDigests(texts)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	return digests, nil
}
