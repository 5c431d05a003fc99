package tracker

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// A service answers the tracker's calls of other nodes.
type service struct {
	trackerpb.UnimplementedTrackerServer
	t         *Tracker
	documents Documents
	swarms    Swarms
}

// Document answers another node's question about a tag, manifest, blob or list. An error of the answer, such as "not found",
// travels in the reply. The call itself only fails with Unimplemented, for an unknown kind of question, and with
// InvalidArgument, for a malformed name.
func (s *service) Document(ctx context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	if q.GetKind() < trackerpb.DocumentRequest_KIND_RESOLVE_TAG || q.GetKind() > trackerpb.DocumentRequest_KIND_CHECK_ACCESS {
		return nil, status.Error(codes.Unimplemented, "no such kind of document")
	}
	question, err := parseQuestion(q)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if from, _ := peerid.From(ctx); !s.t.IsServer(from) {
		question.Node = from
	}
	a, err := s.documents.Document(ctx, question)
	if err != nil {
		return &trackerpb.DocumentReply{Error: peers.EncodeError(err)}, nil
	}
	_ = s.t.parts.Peers.Upload.Spend(int64(len(a.Body)))
	return &trackerpb.DocumentReply{
		Digest: a.Digest.String(), MediaType: a.MediaType, Size: a.Size, Body: a.Body, Link: a.Link,
		Stale: a.Stale, Filtered: a.Filtered, Linked: a.Linked, Via: a.Via, AgeMs: roundUp(a.Age),
		Visibility: trackerpb.Visibility(a.Visibility), FarmMayRead: a.FarmMayRead, VisibilityAgeMs: roundUp(a.VisibilityAge),
	}, nil
}

// maxLast limits Question.Last, in bytes. The registry API accepts no longer parameter from clients.
const maxLast = 512

// parseQuestion returns the question in a message. It fails when the repository, the tag or the digest is malformed, and
// when Last is too long: these become part of a URL at the upstream.
func parseQuestion(q *trackerpb.DocumentRequest) (Question, error) {
	repo, err := oci.ParseRepository(q.GetUpstream(), q.GetRepository())
	if err != nil {
		return Question{}, err
	}
	if len(q.GetLast()) > maxLast {
		return Question{}, fmt.Errorf("%w: parameter of %d bytes", oci.ErrTooLarge, len(q.GetLast()))
	}
	var ref oci.Reference
	if q.GetReference() != "" {
		if ref, err = oci.ParseReference(q.GetReference()); err != nil {
			return Question{}, err
		}
	}
	return Question{
		Kind: Kind(q.GetKind()), Repository: repo, Reference: ref, Blob: q.GetBlob(), N: int(max(0, q.GetN())), Last: q.GetLast(),
		Accept: q.GetAccept(), CachedOnly: q.GetCachedOnly(), Token: q.GetToken(),
	}, nil
}

// roundUp returns d in milliseconds. An age must not become smaller on its way.
func roundUp(d time.Duration) int64 { return int64((d + time.Millisecond - 1) / time.Millisecond) }

// Locate tells another node what this one has of a blob and whether it reads the blob from the upstream. It also stores the
// other node's claim.
func (s *service) Locate(ctx context.Context, q *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, "malformed digest")
	}
	owner := s.t.parts.Members.View().Owner(d)
	r := &trackerpb.LocateReply{Owner: owner, Holders: s.t.Holders(d, []string{q.GetNode()}, maxHolders)}
	r.Settled = owner == s.t.cfg.Self.ID && s.t.isSettled()

	var theirs *rivalClaim
	if q.GetClaim() {
		theirs = &rivalClaim{node: q.GetNode(), hasPieces: q.GetHasPieces()}
	}
	var mine *rivalClaim
	r.Reading, mine, r.Claims = s.t.claims.compare(d, q.GetNode(), theirs)
	if mine != nil {
		r.Claim, r.HasPieces = true, mine.hasPieces
	}

	h := s.holding(d)
	r.Whole = h.Whole
	if h.List == nil {
		return r, nil
	}
	r.Have = h.Have.Bytes()
	r.List, err = h.List.MarshalBinary()
	return r, err
}

// holding returns what this node has of a blob.
func (s *service) holding(d oci.Digest) Holding {
	list, have, inUse := s.swarms.Pieces(d)
	if !inUse {
		if s.t.isStored(d) {
			return Holding{Whole: true}
		}
		p, err := s.t.parts.Store.FindPartial(d)
		if err != nil {
			return Holding{}
		}
		defer p.Close()
		list, have = p.List(), p.Bitmap() // bytes that were not checked yet are not in the bitmap
		if have.Count() == 0 {
			return Holding{}
		}
	}
	if have.Full() {
		return Holding{Whole: true}
	}
	return Holding{List: list, Have: have}
}

// Announce stores which blobs of this owner another node has or has deleted. The reply has this node's ring hash. It is 0, and
// nothing is stored, when gossip has not told of the other node yet.
func (s *service) Announce(ctx context.Context, q *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	if _, ok := s.t.parts.Members.Lookup(q.GetNode()); !ok {
		return &trackerpb.AnnounceReply{}, nil
	}
	s.t.Heard(q.GetNode(), q.GetRingHash())
	hash := s.t.parts.Members.View().Hash()
	s.t.holders.announced(hash, announcement{
		node: q.GetNode(), life: life{q.GetBoot(), q.GetRingHash()}, first: q.GetFirst(), last: q.GetLast(),
		whole: parseDigests(q.GetDigests()), parts: parseDigests(q.GetPartial()), dropped: parseDigests(q.GetDropped()),
	})
	return &trackerpb.AnnounceReply{RingHash: hash}, nil
}

// MayDrop returns those of a holder's blobs that it may evict, because others have them.
func (s *service) MayDrop(ctx context.Context, q *trackerpb.MayDropRequest) (*trackerpb.MayDropReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	r := &trackerpb.MayDropReply{}
	for _, d := range s.t.release(q.GetNode(), parseDigests(q.GetDigests())) {
		r.Digests = append(r.Digests, d.String())
	}
	return r, nil
}

// parseDigests returns the valid ones among the digests that a peer has sent.
func parseDigests(texts []string) []oci.Digest {
	out := make([]oci.Digest, 0, len(texts))
	for _, text := range texts {
		if d, err := oci.ParseDigest(text); err == nil {
			out = append(out, d)
		}
	}
	return out
}
