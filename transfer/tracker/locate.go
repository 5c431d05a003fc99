package tracker

import (
	"cmp"
	"context"
	"slices"
	"time"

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
	// Restored indicates that List was saved by an interrupted download and has not been checked since.
	Restored bool

	reading bool       // Node is downloading the blob from the upstream
	claim   *nodeClaim // Node's pending claim, or nil
	claims  []string   // other claimants and partial holders known to Node
	owner   string     // the blob's owner according to Node's ring
	holders []string   // some holders of the whole blob known to Node
	settled bool       // Node is the owner and its holder records are complete
}

// otherHoldersWait is how long locate collects further responses after it has found a holder.
const otherHoldersWait = 50 * time.Millisecond

// locate queries nodes for their copies of d and returns the successful responses. If claim is non-nil, it is sent with
// the queries. Unresponsive nodes are queried too, because they may just have been busy.
//
// Only the answer that no node has the blob requires every response (ADR 49). locate therefore stops waiting soon after
// it finds a holder that is not in the without list.
func (t *Tracker) locate(
	ctx context.Context, d oci.Digest, nodes []member.Member, claim *nodeClaim, without []string,
) []Holding {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	q := &trackerpb.LocateRequest{Digest: d.String(), Node: t.cfg.Self.ID}
	if claim != nil {
		q.Claim = true
		q.HasPieces = claim.hasPieces
	}
	return queryAll(nodes, func(m member.Member) (Holding, error) {
		h, err := t.locateAt(ctx, m, d, q)
		if h.isWholeExcept(without) {
			time.AfterFunc(otherHoldersWait, cancel)
		}
		return h, err
	})
}

// isWholeExcept reports whether h is the whole blob on a node that is not in the without list.
func (h Holding) isWholeExcept(without []string) bool {
	return h.Whole && !slices.Contains(without, h.Node.ID)
}

// locateAt sends q to one node and returns a description of that node's copy of d. Invalid piece lists and bitmaps are
// ignored.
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
		Node:    m,
		Whole:   r.GetWhole(),
		reading: r.GetReading(),
		claims:  r.GetClaims(),
		owner:   r.GetOwner(),
		holders: r.GetHolders(),
		settled: r.GetSettled(),
	}
	if r.GetClaim() {
		h.claim = &nodeClaim{node: m.ID, hasPieces: r.GetHasPieces()}
	}

	if len(r.GetList()) == 0 {
		return h, nil
	}
	list, err := piece.UnmarshalList(r.GetList())
	if err != nil || list.Digest() != d {
		return h, nil
	}
	if have, err := piece.BitmapFromBytes(list.Count(), r.GetHave()); err == nil {
		h.List = list
		h.Have = have
		h.Restored = r.GetRestored()
	}

	return h, nil
}

// FindHolder queries peers and returns one that has the entire blob and is not in the without list, or "" if there is
// none. It records the holders that it finds, and does not announce a claim. If allMembers is set, it also queries
// members that have not announced the blob; see nodesToQuery.
func (t *Tracker) FindHolder(ctx context.Context, d oci.Digest, without []string, allMembers bool) string {
	var first string
	for _, h := range t.locate(ctx, d, t.nodesToQuery(d, allMembers), nil, without) {
		if h.isWholeExcept(without) {
			t.AddHolder(d, h.Node.ID)
			first = cmp.Or(first, h.Node.ID)
		}
	}
	return first
}

// IsCold reports whether the blob is new to the farm, meaning that no other node has or is fetching any part of it. It
// asks the blob's owner, and returns false if the owner is unreachable or still waiting for announcements.
func (t *Tracker) IsCold(ctx context.Context, d oci.Digest) bool {
	id := t.deps.Members.View().Owner(d)
	if id == "" || id == t.cfg.Self.ID {
		return t.isSettled() && len(t.nodesToQuery(d, false)) == 0
	}

	owner, ok := t.deps.Members.Lookup(id)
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

// maxQueried limits how many members are queried speculatively about a blob.
const maxQueried = 32

// nodesToQuery returns the nodes to query before downloading d from the upstream:
//
//   - The blob's known claimants and some of its holders.
//   - For each ring that differs from this node's, one member that uses it.
//   - Members whose blobs are unknown because they have not announced them yet. If this node is not the owner or
//     allMembers is set, all live members count as unknown.
//   - Every live server if allMembers is set, because servers may hold replicas.
//
// If more than maxQueried members are unknown, only the maxQueried lowest IDs are used, so that competing claims reach
// the same members. The blob's current owner, previous owner and successor are then added, because the omitted members
// may have announced the blob to them.
func (t *Tracker) nodesToQuery(d oci.Digest, allMembers bool) []member.Member {
	others := t.deps.Members.Others()
	view := t.deps.Members.View()
	otherRings := t.deps.Rings.OtherRings()
	owner := view.Owner(d)
	owns := owner == "" || owner == t.cfg.Self.ID
	unknown := t.holders.unannounced(others, view, len(otherRings) > 0)
	if allMembers || !owns {
		unknown = memberIDs(others)
	}

	ids := slices.Concat(
		t.holders.withPartial(d),
		t.claims.claimants(d),
		t.Holders(d, nil, maxHolders), // the search skipped these, but they may just be busy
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

// isSettled reports whether this node has complete holder records for the blobs that it owns.
func (t *Tracker) isSettled() bool {
	ringsDiffer := len(t.deps.Rings.OtherRings()) > 0
	return len(t.holders.unannounced(t.deps.Members.Others(), t.deps.Members.View(), ringsDiffer)) == 0
}
