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

	reading bool        // the node reads the blob from the upstream
	claim   *rivalClaim // it is about to; nil if not
	claims  []string    // other nodes that are, as that node has heard
	owner   string      // the blob's owner by that node's ring
	holders []string    // some nodes that have the whole blob, as far as that node knows
	settled bool        // that node owns the blob and knows all holders
}

// hasAny reports whether the node has the blob or a part of it, reads it from the upstream, or is about to.
func (h Holding) hasAny() bool { return h.Whole || h.List != nil || h.reading || h.claim != nil }

// locate asks nodes what they have of a blob and waits for Config.AskTimeout at most. It returns the answers that have come.
// claim, if not nil, is announced to the nodes. Nodes that count as lost are asked as well: they may only have been busy.
func (t *Tracker) locate(ctx context.Context, d oci.Digest, nodes []member.Member, claim *rivalClaim) []Holding {
	if len(nodes) == 0 {
		return nil
	}
	q := &trackerpb.LocateRequest{Digest: d.String(), Node: t.cfg.Self.ID, Claim: claim != nil, HasPieces: claim != nil && claim.hasPieces}
	var mu sync.Mutex
	var found []Holding
	var g errgroup.Group
	g.SetLimit(peers.MaxParallel)
	for _, m := range nodes {
		g.Go(func() error {
			var h Holding
			err := t.askWithin(ctx, m.ID, t.cfg.AskTimeout, func(ctx context.Context) (err error) {
				h, err = t.locateAt(ctx, m, d, q)
				return err
			})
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

// locateAt asks one node what it has of d, and once more when the call fails although the node is alive. It fails when the
// node does not answer, or another one answers at its address. A malformed piece list counts as none. A node that answers is
// removed from the list of lost nodes.
func (t *Tracker) locateAt(ctx context.Context, m member.Member, d oci.Digest, q *trackerpb.LocateRequest) (Holding, error) {
	c, err := t.client(m)
	if err != nil {
		return Holding{}, err
	}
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
		return h, nil // what it says of its pieces is worth nothing
	}
	if have, err := piece.BitmapFromBytes(list.Count(), r.GetHave()); err == nil {
		h.List, h.Have = list, have
	}
	return h, nil
}

// whoMayKnow returns the nodes that must be asked about a blob before this node reads it from the upstream.
//
// These are all members in three cases: everybody is true; this node does not own the blob; some members have not announced
// their blobs to it yet. Otherwise they are the known holders, also of parts, and while rings differ one member of each other
// ring.
func (t *Tracker) whoMayKnow(d oci.Digest, everybody bool) []member.Member {
	others, view := t.parts.Members.Others(), t.parts.Members.View()
	if len(others) == 0 {
		return nil
	}
	owner := view.Owner(d)
	if everybody || owner != "" && owner != t.cfg.Self.ID || !t.holders.isSettled(others, view.Hash()) {
		return others
	}
	ids := append(t.holders.withPart(d), t.parts.Rings.OtherRings()...)
	ids = append(ids, t.holders.find(d, nil, maxHolders)...) // lost ones: the others have been tried
	return slices.DeleteFunc(others, func(m member.Member) bool { return !slices.Contains(ids, m.ID) })
}
