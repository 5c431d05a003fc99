package tracker

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// A service implements the Tracker gRPC service.
type service struct {
	trackerpb.UnimplementedTrackerServer
	t         *Tracker
	documents Documents
	swarms    Swarms
}

// Locate describes this node's copy of a blob and reports whether it is downloading the blob. It also records the
// caller's claim.
func (s *service) Locate(ctx context.Context, q *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, "malformed digest")
	}

	owner := s.t.deps.Members.View().Owner(d)
	r := &trackerpb.LocateReply{Owner: owner, Holders: s.t.Holders(d, []string{q.GetNode()}, maxHolders)}
	r.Settled = owner == s.t.cfg.Self.ID && s.t.isSettled()

	if s.t.deps.Store.IsPersistentlyHung() { // the disk is hung, so this node cannot serve the blob
		return r, nil
	}

	var theirs *nodeClaim
	if q.GetClaim() {
		theirs = &nodeClaim{node: q.GetNode(), hasPieces: q.GetHasPieces()}
	}

	var mine *nodeClaim
	r.Reading, mine, r.Claims = s.t.claims.compare(d, q.GetNode(), theirs)
	r.Claims = append(r.Claims, s.t.holders.withPartial(d)...) // a partial holder may be downloading for its zone
	if mine != nil {
		r.Claim = true
		r.HasPieces = mine.hasPieces
	}

	h := s.holding(d)
	r.Whole = h.Whole
	if h.List == nil {
		return r, nil
	}

	r.Have = h.Have.Bytes()
	r.Restored = h.Restored
	r.List, err = h.List.MarshalBinary()
	return r, err
}

func (s *service) holding(d oci.Digest) Holding {
	h, inUse := s.swarms.Holding(d)
	if !inUse {
		h = s.storedHolding(d)
	}
	if h.Have != nil && h.Have.Full() {
		return Holding{Whole: true}
	}
	return h
}

func (s *service) storedHolding(d oci.Digest) Holding {
	if s.t.isStored(d) {
		return Holding{Whole: true}
	}
	if !s.t.deps.Store.HasPartial(d) {
		return Holding{}
	}

	p, err := s.t.deps.Store.FindPartial(d)
	if err != nil {
		return Holding{}
	}
	defer p.Close()

	have := p.Bitmap()
	if have.Count() == 0 {
		return Holding{}
	}
	return Holding{List: p.List(), Have: have, Restored: true}
}

// Announce records the blobs that a peer has stored or deleted, and replies with this node's ring hash. If gossip has
// not discovered the peer yet, nothing is recorded and the hash is 0.
func (s *service) Announce(ctx context.Context, q *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	if _, ok := s.t.deps.Members.Lookup(q.GetNode()); !ok {
		return &trackerpb.AnnounceReply{}, nil
	}

	s.t.RecordContact(q.GetNode(), q.GetRingHash())
	view := s.t.deps.Members.View()
	s.t.holders.applyAnnouncement(view, announcement{
		node:       q.GetNode(),
		generation: generation{q.GetBoot(), q.GetRingHash()},
		first:      q.GetFirst(),
		last:       q.GetLast(),
		whole:      parseDigests(q.GetDigests()),
		partial:    parseDigests(q.GetPartial()),
		dropped:    parseDigests(q.GetDropped()),
	})

	return &trackerpb.AnnounceReply{RingHash: view.Hash()}, nil
}

// MayDrop returns the blobs that the caller may evict because other nodes have copies.
func (s *service) MayDrop(ctx context.Context, q *trackerpb.MayDropRequest) (*trackerpb.MayDropReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	droppable := s.t.release(q.GetNode(), parseDigests(q.GetDigests()))
	return &trackerpb.MayDropReply{Digests: oci.Strings(droppable)}, nil
}

// parseDigests parses texts, skipping invalid digests.
func parseDigests(texts []string) []oci.Digest {
	out := make([]oci.Digest, 0, len(texts))
	for _, text := range texts {
		if d, err := oci.ParseDigest(text); err == nil {
			out = append(out, d)
		}
	}
	return out
}
