package tracker

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/transfer/piece"
)

// A Holding is what another node has of a blob.
type Holding struct {
	Node  member.Member
	Whole bool
	List  *piece.List   // of a partial blob; nil when the node has no piece
	Have  *piece.Bitmap // the pieces; nil with List

	lastResort bool        // the node has the whole blob, but is impaired
	reading    bool        // the node reads the blob from the upstream
	claim      *rivalClaim // it is about to; nil if not
	claims     []string    // other nodes that are, as that node has heard
	owner      string      // the blob's owner by that node's ring
	holders    []string    // some nodes that have the whole blob, as far as that node knows
	settled    bool        // that node owns the blob and knows all holders
}

// hasAny reports whether the node has the blob or a part of it, reads it from the upstream, or is about to.
func (h Holding) hasAny() bool { return h.Whole || h.List != nil || h.reading || h.claim != nil }

// locate asks nodes what they have of a blob and waits for Config.AskTimeout at most. It returns the answers that have come.
// claim, if not nil, is announced to the nodes. Nodes that count as lost are asked as well: they may only have been busy.
func (t *Tracker) locate(ctx context.Context, d oci.Digest, nodes []member.Member, claim *rivalClaim) []Holding {
	if len(nodes) == 0 {
		return nil
	}
	q := &trackerpb.LocateRequest{Digest: d.String(), Node: t.cfg.Self.ID}
	if claim != nil {
		q.Claim, q.HasPieces = true, claim.hasPieces
	}
	var mu sync.Mutex
	var found []Holding
	var g errgroup.Group
	g.SetLimit(peers.MaxParallel)
	for _, m := range nodes {
		g.Go(func() error {
			h, err := t.locateAt(ctx, m, d, q)
			if err != nil {
				return nil
			}
			mu.Lock()
			defer mu.Unlock()
			found = append(found, h)
			return nil
		})
	}
	_ = g.Wait() // none fails
	return found
}

// locateAt asks one node what it has of d. It asks once more when the call fails although the node is alive: the connection may
// be one to its last run.
func (t *Tracker) locateAt(ctx context.Context, m member.Member, d oci.Digest, q *trackerpb.LocateRequest) (Holding, error) {
	c, err := t.client(m)
	if err != nil {
		return Holding{}, err
	}
	ctx, cancel := t.parts.Peers.Latency.WithTimeout(ctx, t.cfg.AskTimeout)
	defer cancel()
	r, err := c.Locate(ctx, q)
	if err != nil && ctx.Err() == nil && t.parts.Peers.Reachable(ctx, m) {
		r, err = c.Locate(ctx, q)
	}
	if err != nil {
		return Holding{}, err
	}
	t.parts.Peers.MarkAlive(m.ID)
	h := Holding{
		Node: m, Whole: r.GetWhole(), reading: r.GetReading(), claims: r.GetClaims(), owner: r.GetOwner(),
		holders: r.GetHolders(), settled: r.GetSettled(), lastResort: r.GetLastResort(),
	}
	if r.GetClaim() {
		h.claim = &rivalClaim{node: m.ID, hasPieces: r.GetHasPieces()}
	}
	if len(r.GetList()) == 0 {
		return h, nil
	}
	list, err := piece.UnmarshalList(r.GetList())
	if err != nil || list.Digest() != d {
		return h, nil // what it says of its pieces is worth nothing
	}
	if have, err := piece.BitmapFromBytes(list.Count(), r.GetHave()); err == nil {
		h.List, h.Have = list, have
	}
	return h, nil
}

// LastResorts returns the impaired nodes that have the whole blob. It waits for Config.AskTimeout at most.
func (t *Tracker) LastResorts(ctx context.Context, d oci.Digest) []member.Member {
	var impaired []member.Member
	for _, m := range t.parts.Members.Others() {
		if m.Impaired {
			impaired = append(impaired, m)
		}
	}
	var holders []member.Member
	for _, h := range t.locate(ctx, d, impaired, nil) {
		if h.lastResort || h.Whole {
			holders = append(holders, h.Node)
		}
	}
	return holders
}

// maxAsked limits how many members a node asks about a blob without a sign that they have it.
const maxAsked = 32

// whoMayKnow returns the nodes that must be asked about a blob before this node reads it from the upstream.
//
// The owner asks the members that have or claim the blob or a part, one member of each other ring, and the members that have not
// announced their blobs yet. So a settled owner asks nobody about a blob that is new to the farm. Any other node has got no
// announcements, and asks all live members.
//
// Of more than maxAsked such members, a node asks those with the lowest ids, so that the claims of two nodes meet there. It
// then also asks the nodes that have got the announcements.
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
		t.Holders(d, nil, maxHolders), // the search has passed them over, but they may only have been busy
		otherRings,
	)
	if len(unknown) > maxAsked {
		slices.Sort(unknown)
		unknown = unknown[:maxAsked]
		successor := Owner(view, d.String(), append(t.gone(), t.cfg.Self.ID))
		ids = append(ids, t.placement().owner(d), t.holders.previousOwner(d), successor)
	}
	ids = slices.Sorted(slices.Values(append(ids, unknown...)))
	var nodes []member.Member
	for _, m := range others {
		_, listed := slices.BinarySearch(ids, m.ID)
		hasReplicas := everybody && m.Server
		if (listed || hasReplicas) && !t.hasReplaced(m) {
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
