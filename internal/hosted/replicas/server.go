package replicas

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// maxItems is the number of blobs or notes in one request.
const maxItems = 1000

// A server answers the calls of other nodes. Store is in receiver.go, Compare in compare.go, Collect in collect.go,
// ListNotes in notes.go.
type server struct {
	copiespb.UnimplementedCopiesServer
	r *Replicator
}

// Offer tells a peer which of the given blobs this node has, and their sizes. It marks them as hosted and as used now. It leaves out
// blobs that it cannot mark, because the disk fails or because the quota of the peer is used up. It fails when a digest
// is invalid or there are more than maxItems.
func (s *server) Offer(ctx context.Context, q *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	digests, err := parseDigests(q.GetDigests(), maxItems)
	if err != nil {
		return nil, err
	}
	reply, from, allowed := &copiespb.OfferReply{}, s.r.trusted.ordinaryCaller(ctx), true
	for _, d := range digests {
		if !s.r.local.hosted(d) {
			if allowed = allowed && s.r.local.unlinked.allows(ctx, from); !allowed { // ask the catalog once, not for each blob
				continue
			}
		}
		err := s.r.local.keep(d, from)
		var info blobstore.Info
		if err == nil {
			info, err = s.r.local.store.Stat(d)
		}
		if err == nil {
			reply.Have, reply.Sizes = append(reply.Have, d.String()), append(reply.Sizes, info.Size)
		} else if !errors.Is(err, oci.ErrNotFound) {
			s.r.log.LogAttrs(ctx, slog.LevelWarn, "blob not marked as hosted", slog.String("digest", d.String()), slog.Any("error", err))
		}
	}
	return reply, nil
}

// AddNotes adds recovery notes from a peer to those beside the manifests on this node. Those of an ordinary member only
// count as its claims. The reply lists the manifests that this node does not host. AddNotes fails at the first invalid
// digest or note that cannot be written, and when there are too many notes; notes written before stay.
func (s *server) AddNotes(ctx context.Context, q *copiespb.AddNotesRequest) (*copiespb.AddNotesReply, error) {
	if len(q.GetItems()) > maxItems {
		return nil, status.Errorf(codes.InvalidArgument, "%d recovery notes; at most %d are allowed", len(q.GetItems()), maxItems)
	}
	reply, from := &copiespb.AddNotesReply{}, s.r.trusted.ordinaryCaller(ctx)
	for _, item := range q.GetItems() {
		d, err := oci.ParseDigest(item.GetDigest())
		if err == nil && len(item.GetNote()) > blobstore.MaxNoteBytes {
			err = fmt.Errorf("recovery note of %d bytes", len(item.GetNote()))
		}
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
		err = s.r.local.addNote(d, from, item.GetNote())
		switch {
		case errors.Is(err, oci.ErrNotFound):
			reply.Absent = append(reply.Absent, d.String())
		case errors.Is(err, blobstore.ErrNotStored), errors.Is(err, errManyClaims):
			return nil, status.Error(codes.ResourceExhausted, err.Error())
		case err != nil:
			return nil, status.Error(codes.Internal, err.Error())
		}
	}
	return reply, nil
}
