package tracker

import (
	"context"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// A Holding is what another node has of a blob.
type Holding struct {
	Node  member.Member
	Whole bool
	List  *piece.List   // of a partial blob; nil when the node has no piece
	Have  *piece.Bitmap // the pieces; nil with List
	// Restored says that List comes from the file of an interrupted download, and that nothing has confirmed it since.
	Restored bool

	reading bool        // the node reads the blob from the upstream
	claim   *rivalClaim // it is about to; nil if not
	claims  []string    // other nodes that are, as that node has heard
	owner   string      // the blob's owner by that node's ring
	holders []string    // some nodes that have the whole blob, as far as that node knows
	settled bool        // that node owns the blob and knows all holders
}

// locate queries nodes for what they have of a blob, and returns the responses of those that are not silent. If claim
// is not nil, it is announced to them. Nodes that count as lost are queried too, because they may only have been busy.
func (t *Tracker) locate(ctx context.Context, d oci.Digest, nodes []member.Member, claim *rivalClaim) []Holding {
	q := &trackerpb.LocateRequest{Digest: d.String(), Node: t.cfg.Self.ID}
	if claim != nil {
		q.Claim, q.HasPieces = true, claim.hasPieces
	}
	return queryAll(nodes, func(m member.Member) (Holding, error) { return t.locateAt(ctx, m, d, q) })
}

// locateAt sends q to one node and returns what it has of the blob d. Invalid piece lists and bitmaps are ignored.
func (t *Tracker) locateAt(
	ctx context.Context, m member.Member, d oci.Digest, q *trackerpb.LocateRequest,
) (Holding, error) {
	var r *trackerpb.LocateReply
	err := t.call(ctx, m, func(ctx context.Context, client trackerpb.TrackerClient) (err error) {
		r, err = client.Locate(ctx, q)
		return err
	})
	if err != nil {
		return Holding{}, err
	}
	h := Holding{
		Node: m, Whole: r.GetWhole(), reading: r.GetReading(), claims: r.GetClaims(), owner: r.GetOwner(),
		holders: r.GetHolders(), settled: r.GetSettled(),
	}
	if r.GetClaim() {
		h.claim = &rivalClaim{node: m.ID, hasPieces: r.GetHasPieces()}
	}
	if len(r.GetList()) == 0 {
		return h, nil
	}
	list, err := piece.UnmarshalList(r.GetList())
	if err != nil || list.Digest() != d {
		return h, nil // ignore the pieces of an invalid list
	}
	if have, err := piece.BitmapFromBytes(list.Count(), r.GetHave()); err == nil {
		h.List, h.Have, h.Restored = list, have, r.GetRestored()
	}
	return h, nil
}

// FindHolder returns a node that has the whole blob and is not in without, or "" for none. It announces no claim. With
// everybody, it queries all members.
func (t *Tracker) FindHolder(ctx context.Context, d oci.Digest, without []string, everybody bool) string {
	for _, h := range t.locate(ctx, d, t.whoMayKnow(d, everybody), nil) {
		if h.Whole && !slices.Contains(without, h.Node.ID) {
			return h.Node.ID
		}
	}
	return ""
}

// IsCold reports whether the blob's owner is sure that no other node than this one has or fetches any part of the blob.
// It is false in case of doubt: while the owner is lost, or some members have not announced their blobs to it.
func (t *Tracker) IsCold(ctx context.Context, d oci.Digest) bool {
	id := t.parts.Members.View().Owner(d)
	if id == "" || id == t.cfg.Self.ID {
		return t.isSettled() && len(t.whoMayKnow(d, false)) == 0
	}
	owner, ok := t.parts.Members.Lookup(id)
	if !ok || slices.Contains(t.Lost(), id) {
		return false
	}
	h, err := t.locateAt(ctx, owner, d, &trackerpb.LocateRequest{Digest: d.String(), Node: t.cfg.Self.ID})
	if err != nil || !h.settled {
		return false
	}
	atOwner := h.Whole || h.List != nil || h.reading || h.claim != nil
	elsewhere := len(h.holders) > 0 || len(h.claims) > 0
	return !atOwner && !elsewhere
}

// maxQueried limits how many members a node queries about a blob without any sign that they have it.
const maxQueried = 32

// whoMayKnow returns the nodes that must be queried about a blob before this node reads it from the upstream.
//
// The owner queries the members that have or claim the blob or a part of it, one member of each other ring, and the
// members that have not announced their blobs yet. A settled owner therefore queries nobody about a blob that is new to
// the farm. Any other node has received no announcements, and queries all live members.
//
// If there are more than maxQueried such members, a node queries those with the lowest ids, so that the claims of two
// nodes meet there. It then also queries the nodes that have received the announcements.
func (t *Tracker) whoMayKnow(d oci.Digest, everybody bool) []member.Member {
	others, view := t.parts.Members.Others(), t.parts.Members.View()
	otherRings := t.parts.Rings.OtherRings()
	owner := view.Owner(d)
	owns := owner == "" || owner == t.cfg.Self.ID
	unknown := t.holders.unannounced(others, view, len(otherRings) > 0)
	if everybody || !owns {
		unknown = memberIDs(others)
	}
	ids := slices.Concat(
		t.holders.withPart(d),
		t.claims.rivalNodes(d),
		t.Holders(d, nil, maxHolders), // the search has skipped them, but they may only have been busy
		otherRings,
	)
	if len(unknown) > maxQueried {
		slices.Sort(unknown)
		unknown = unknown[:maxQueried]
		successor := view.OwnerWithout(d, append(t.Lost(), t.cfg.Self.ID)...)
		ids = append(ids, t.placement().owner(d), t.holders.previousOwner(d), successor)
	}
	ids = slices.Sorted(slices.Values(append(ids, unknown...)))
	var nodes []member.Member
	for _, m := range others {
		_, listed := slices.BinarySearch(ids, m.ID)
		hasReplicas := everybody && m.Server
		if listed || hasReplicas {
			nodes = append(nodes, m)
		}
	}
	return nodes
}

func memberIDs(members []member.Member) []string {
	ids := make([]string, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}

// isSettled reports whether this node knows all holders of the blobs that it owns.
func (t *Tracker) isSettled() bool {
	ringsDiffer := len(t.parts.Rings.OtherRings()) > 0
	return len(t.holders.unannounced(t.parts.Members.Others(), t.parts.Members.View(), ringsDiffer)) == 0
}
