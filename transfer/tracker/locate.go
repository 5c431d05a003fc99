package tracker

import (
	"context"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// A Holding describes a node's whole or partial copy of a blob.
type Holding struct {
	Node  member.Member
	Whole bool
	List  *piece.List   // piece list of a partial blob; nil if the node has no pieces
	Have  *piece.Bitmap // available pieces; nil if List is nil
	// Restored indicates that List was restored from an interrupted download and has not been confirmed since.
	Restored bool

	reading bool       // Node is downloading the blob from the upstream
	claim   *nodeClaim // Node's pending claim, or nil
	claims  []string   // other claimants and partial holders known to Node
	owner   string     // the blob's owner according to Node's ring
	holders []string   // some holders of the whole blob known to Node
	settled bool       // Node owns the blob and knows all holders
}

// locate queries nodes for their copies of d and returns the successful responses. It also announces claim, if non-nil.
// Nodes marked as lost are queried too, because they may just have been busy.
func (t *Tracker) locate(ctx context.Context, d oci.Digest, nodes []member.Member, claim *nodeClaim) []Holding {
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
		h.claim = &nodeClaim{node: m.ID, hasPieces: r.GetHasPieces()}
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

// FindHolder returns a node that has the whole blob and is not in without, or "" if there is none. It does not announce
// a claim. If everybody is set, it does not rely on announcements to choose which members to query.
func (t *Tracker) FindHolder(ctx context.Context, d oci.Digest, without []string, allMembers bool) string {
	for _, h := range t.locate(ctx, d, t.nodesToQuery(d, allMembers), nil) {
		if h.Whole && !slices.Contains(without, h.Node.ID) {
			return h.Node.ID
		}
	}
	return ""
}

// IsCold reports whether the blob's owner confirms that no other node has or is fetching any part of the blob. It
// returns false if the owner is unreachable or is still waiting for announcements.
func (t *Tracker) IsCold(ctx context.Context, d oci.Digest) bool {
	id := t.parts.Members.View().Owner(d)
	if id == "" || id == t.cfg.Self.ID {
		return t.isSettled() && len(t.nodesToQuery(d, false)) == 0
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

// nodesToQuery returns the nodes to query before downloading d from the upstream.
//
// The owner queries the blob's claimants and its whole or partial holders, one member of each differing ring, and
// members that have not announced their blobs yet. A settled owner therefore sends no queries for a blob that is new to
// the farm. Other nodes receive no announcements, so they treat every live member's holdings as unknown and query those
// members. If everybody is set, the owner does the same, and all live servers are included because they may hold
// replicas.
//
// If more than maxQueried members have unknown holdings, only the maxQueried with the lowest IDs are queried, so that
// competing claims reach the same members. The nodes that received the announcements are then queried as well.
func (t *Tracker) nodesToQuery(d oci.Digest, allMembers bool) []member.Member {
	others, view := t.parts.Members.Others(), t.parts.Members.View()
	otherRings := t.parts.Rings.OtherRings()
	owner := view.Owner(d)
	owns := owner == "" || owner == t.cfg.Self.ID
	unknown := t.holders.unannounced(others, view, len(otherRings) > 0)
	if allMembers || !owns {
		unknown = memberIDs(others)
	}
	ids := slices.Concat(
		t.holders.withPartial(d),
		t.claims.claimants(d),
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
		hasReplicas := allMembers && m.Server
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
