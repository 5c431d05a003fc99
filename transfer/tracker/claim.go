package tracker

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/search"
)

// A ClaimRequest holds the arguments of Tracker.Claim.
type ClaimRequest struct {
	Digest    oci.Digest
	HasPieces bool     // this node has pieces of the blob already
	Without   []string // holders that the search for the blob has skipped
	Avoid     []string // nodes that have stalled or sent wrong bytes: their responses are ignored
	Everybody bool     // always query all members: the blob is hosted
	Final     bool     // no other node could serve: read the upstream whatever others say
}

// A Claim is this node's announcement that it will fetch a blob from the upstream, made after checking that no other
// node takes precedence.
type Claim struct {
	Found   []Holding // nodes that have a part of the blob
	tracker *Tracker
	of      oci.Digest
	once    sync.Once
}

// Release ends the claim. If ok is true, the read succeeded, and other nodes are redirected here for a while.
func (c *Claim) Release(ok bool) { c.once.Do(func() { c.tracker.claims.release(c.of, ok) }) }

// Claim announces that this node will read a blob from the upstream. It returns a MovedError when another node has the
// whole blob, is reading it, or has a claim that takes precedence. A settled owner decides locally; other nodes query
// their peers first. With q.Final, Claim queries nobody and always succeeds. The caller releases the claim.
//
// Two nodes may both think that they own the blob, while their rings differ. Each announces its claim to the other
// before it decides. The one that has pieces continues, otherwise the one with the lower id. There is no consensus:
// nodes that cannot reach each other both read the blob.
func (t *Tracker) Claim(ctx context.Context, q ClaimRequest) (*Claim, error) {
	c := &Claim{tracker: t, of: q.Digest}
	if q.Final {
		t.claims.begin(q.Digest, q.HasPieces)
		t.claims.start(q.Digest, 0, nil, true)
		return c, nil
	}
	skipped := slices.Concat(q.Without, q.Avoid)
	if holder := t.Holder(q.Digest, t.cfg.Self.Zone, skipped); holder != "" {
		return nil, &search.MovedError{Node: holder}
	}
	reading, began := t.claims.begin(q.Digest, q.HasPieces)
	if !reading || q.Everybody {
		found, err := t.queryRivals(ctx, q)
		if err != nil {
			c.Release(false)
			return nil, err
		}
		c.Found = found
	}
	// A rival that has queried this node in the meantime relies on it to yield, even if the search has skipped that
	// rival.
	if rival := t.claims.start(q.Digest, began, q.Avoid, false); rival != "" {
		c.Release(false)
		return nil, &search.MovedError{Node: rival}
	}
	return c, nil
}

// queryRivals announces this node's claim to the nodes that may know of the blob, and returns those that have a part.
// It returns a MovedError when one of them has the whole blob, reads it, or has a claim that goes first.
func (t *Tracker) queryRivals(ctx context.Context, q ClaimRequest) ([]Holding, error) {
	mine := &rivalClaim{node: t.cfg.Self.ID, hasPieces: q.HasPieces}
	nodes := t.whoMayKnow(q.Digest, q.Everybody)
	found := t.locate(ctx, q.Digest, nodes, mine)
	found = append(found, t.locate(ctx, q.Digest, t.rivalsNamedBy(found, nodes), mine)...)
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	found = slices.DeleteFunc(found, func(h Holding) bool { return slices.Contains(q.Avoid, h.Node.ID) })
	for _, h := range found {
		if h.Whole {
			t.AddHolder(q.Digest, h.Node.ID)
		}
	}
	i := slices.IndexFunc(found, func(h Holding) bool { return h.Whole })
	if i < 0 {
		i = slices.IndexFunc(found, func(h Holding) bool { return h.reading })
	}
	if i < 0 {
		i = slices.IndexFunc(found, func(h Holding) bool { return h.claim != nil && h.claim.goesBefore(mine) })
	}
	if i >= 0 {
		return nil, &search.MovedError{Node: found[i].Node.ID}
	}
	return slices.DeleteFunc(found, func(h Holding) bool { return h.List == nil }), nil
}

// rivalsNamedBy returns the nodes that the responses name as rivals, holders or the blob's owner, and that have not
// been queried yet. It skips an owner that is gone, because every response names it for as long as it stays on the
// ring.
func (t *Tracker) rivalsNamedBy(found []Holding, queried []member.Member) []member.Member {
	seen := map[string]bool{t.cfg.Self.ID: true}
	for _, m := range queried {
		seen[m.ID] = true
	}
	var more []member.Member
	for _, h := range found {
		named := slices.Concat(h.claims, h.holders)
		if !t.isGone(h.owner) {
			named = append(named, h.owner)
		}
		for _, id := range named {
			m, ok := t.parts.Members.Lookup(id)
			if ok && !seen[id] {
				seen[id] = true
				more = append(more, m)
			}
		}
	}
	return more
}

// claims holds this node's claims, and those that other nodes have recently announced.
type claims struct {
	self string // this node's id

	mu    sync.Mutex
	mine  map[oci.Digest]*ownClaim
	all   map[oci.Digest][]rivalClaim // of other nodes
	clock uint64                      // counts the claims of other nodes, to tell which came after one of this node
}

// An ownClaim is this node's claim of one blob.
type ownClaim struct {
	users     int  // calls of Claim that have not released it
	reading   bool // the decision has been made: this node reads the upstream
	hasPieces bool
	until     time.Time // without users: how long the claim still counts
}

// counts reports whether other nodes must respect the claim, which may be nil.
func (m *ownClaim) counts() bool {
	if m == nil {
		return false
	}
	return m.users > 0 || time.Now().Before(m.until)
}

// A rivalClaim is a node's announcement that it is about to read a blob.
type rivalClaim struct {
	node      string
	hasPieces bool
	arrived   uint64    // by claims.clock
	until     time.Time // how long it counts
}

// goesBefore reports whether the node of r may read the blob rather than the node of other.
func (r *rivalClaim) goesBefore(other *rivalClaim) bool {
	if r.hasPieces != other.hasPieces {
		return r.hasPieces
	}
	return r.node < other.node
}

func newClaims(self string) *claims {
	return &claims{self: self, mine: make(map[oci.Digest]*ownClaim), all: make(map[oci.Digest][]rivalClaim)}
}

// begin adds a user to this node's claim of a blob, and creates the claim if necessary. It reports whether this node
// has already decided to read the upstream, so that the caller need not query other nodes. hasPieces says that this
// node has pieces of the blob. The caller passes began to start, and must call release.
func (c *claims) begin(d oci.Digest, hasPieces bool) (reading bool, began uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.mine[d]
	if m == nil || m.users == 0 {
		m = &ownClaim{}
		c.mine[d] = m
	}
	m.users++
	m.hasPieces = m.hasPieces || hasPieces
	return m.reading, c.clock
}

// start marks a blob as being read by this node and returns "". When another node's claim goes first, it returns that
// node instead and marks nothing. Only claims that have arrived since begin count: the caller has already queried the
// nodes that made earlier ones. Claims of nodes in without do not count; with final none counts.
func (c *claims) start(d oci.Digest, began uint64, without []string, final bool) (rival string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.mine[d]
	if !m.reading && !final {
		mine := &rivalClaim{node: c.self, hasPieces: m.hasPieces}
		for _, r := range c.rivals(d) {
			if r.arrived > began && r.goesBefore(mine) && !slices.Contains(without, r.node) {
				return r.node
			}
		}
	}
	m.reading = true
	return ""
}

// release removes a user from this node's claim to read a blob from the upstream. The claim ends with its last user. If
// the blob was read, which ok says, other nodes still see the claim for timing.Remember, until they know that this node
// has the blob.
func (c *claims) release(d oci.Digest, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.mine[d]
	m.users--
	if m.users > 0 {
		return
	}
	m.until = time.Now().Add(timing.Remember)
	if !ok || !m.reading {
		delete(c.mine, d)
	}
}

// compare stores the claim of the calling node, if it has one, and returns the competing claims. reading reports that
// this node reads the blob. about is this node's claim while it is only about to read, and nil otherwise. others are
// the other nodes with claims.
func (c *claims) compare(
	d oci.Digest, caller string, claim *rivalClaim,
) (reading bool, about *rivalClaim, others []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if m := c.mine[d]; m.counts() {
		reading = m.reading
		if !reading {
			about = &rivalClaim{node: c.self, hasPieces: m.hasPieces}
		}
	}
	for _, r := range c.rivals(d) {
		if r.node != caller {
			others = append(others, r.node)
		}
	}
	if claim != nil && !reading {
		c.all[d] = slices.DeleteFunc(c.all[d], func(r rivalClaim) bool { return r.node == caller })
		c.clock++
		claim.arrived, claim.until = c.clock, time.Now().Add(timing.Remember)
		c.all[d] = append(c.all[d], *claim)
	}
	return reading, about, others
}

// isReading reports whether this node reads a blob from the upstream, or has done so a moment ago.
func (c *claims) isReading(d oci.Digest) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.mine[d]
	return m.counts() && m.reading
}

// IsReading reports whether this node reads a blob from the upstream, or has done so within the last 10 s. It then
// serves the blob to others, whoever owns it by the ring.
func (t *Tracker) IsReading(d oci.Digest) bool { return t.claims.isReading(d) }

// rivalNodes returns the other nodes that have recently claimed a blob.
func (c *claims) rivalNodes(d oci.Digest) (nodes []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.rivals(d) {
		nodes = append(nodes, r.node)
	}
	return nodes
}

// rivals returns the claims that other nodes have on a blob, and deletes those that have expired. The caller holds mu.
func (c *claims) rivals(d oci.Digest) []rivalClaim {
	now := time.Now()
	left := slices.DeleteFunc(c.all[d], func(r rivalClaim) bool { return now.After(r.until) })
	if len(left) == 0 {
		delete(c.all, d)
		return nil
	}
	c.all[d] = left
	return left
}

// expire forgets all claims that no longer count.
func (c *claims) expire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for d := range c.all {
		c.rivals(d)
	}
	maps.DeleteFunc(c.mine, func(_ oci.Digest, m *ownClaim) bool { return !m.counts() })
}
