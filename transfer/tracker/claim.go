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
	HasPieces bool     // this node already has pieces of the blob
	Excluded  []string // holders that the search for the blob has skipped
	Avoid     []string // nodes to ignore because they stalled or sent corrupt data
	QueryAll  bool     // for hosted blobs: always query the servers and other members; see nodesToQuery
	Final     bool     // last resort: download regardless of other claims
}

// A Claim represents this node's intent to download a blob from the upstream. It is granted only after checking that no
// other node takes precedence.
type Claim struct {
	Partials []Holding // nodes that have a part of the blob
	tracker  *Tracker
	digest   oci.Digest
	once     sync.Once
}

// Release releases the claim. If ok is true, the download succeeded, and peers are still redirected to this node for
// timing.HintTTL.
func (c *Claim) Release(ok bool) { c.once.Do(func() { c.tracker.claims.release(c.digest, ok) }) }

// Claim announces that this node will download a blob from the upstream. It returns a MovedError if another node has
// the blob, is downloading it, or has a claim that takes precedence. If q.Final is set, Claim always succeeds without
// querying peers. The caller must release the claim.
//
// Two nodes that disagree about the ring may both act as the owner. Each announces its claim to the other before
// deciding. A node that has pieces wins, and ties go to the lower ID. This is not a consensus protocol: nodes that
// cannot reach each other both download the blob.
func (t *Tracker) Claim(ctx context.Context, q ClaimRequest) (*Claim, error) {
	c := &Claim{tracker: t, digest: q.Digest}
	if q.Final {
		t.claims.begin(q.Digest, q.HasPieces)
		t.claims.start(q.Digest, 0, nil, true)
		return c, nil
	}

	skipped := slices.Concat(q.Excluded, q.Avoid)
	if holder := t.Holder(q.Digest, t.cfg.Self.Zone, skipped); holder != "" {
		return nil, &search.MovedError{Node: holder}
	}

	reading, began := t.claims.begin(q.Digest, q.HasPieces)
	if !reading || q.QueryAll {
		found, err := t.queryClaimants(ctx, q)
		if err != nil {
			c.Release(false)
			return nil, err
		}
		c.Partials = found
	}

	// A peer may have sent a competing claim in the meantime and now expects this node to yield. Honour that claim even
	// if the peer is in q.Excluded.
	if winner := t.claims.start(q.Digest, began, q.Avoid, false); winner != "" {
		c.Release(false)
		return nil, &search.MovedError{Node: winner}
	}

	return c, nil
}

// queryClaimants sends this node's claim to the peers selected by nodesToQuery, and returns their partial copies of the
// blob. It returns a MovedError if a peer has the whole blob, is downloading it, or has a claim that takes precedence.
func (t *Tracker) queryClaimants(ctx context.Context, q ClaimRequest) ([]Holding, error) {
	mine := &nodeClaim{node: t.cfg.Self.ID, hasPieces: q.HasPieces}
	nodes := t.nodesToQuery(q.Digest, q.QueryAll)
	skipped := slices.Concat(q.Excluded, q.Avoid)
	found := t.locate(ctx, q.Digest, nodes, mine, skipped)
	if !slices.ContainsFunc(found, func(h Holding) bool { return h.isWholeExcept(skipped) }) {
		found = append(found, t.locate(ctx, q.Digest, t.referredNodes(found, nodes), mine, skipped)...)
	}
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
		i = slices.IndexFunc(found, func(h Holding) bool { return h.claim != nil && h.claim.takesPrecedence(mine) })
	}
	if i >= 0 {
		return nil, &search.MovedError{Node: found[i].Node.ID}
	}

	return slices.DeleteFunc(found, func(h Holding) bool { return h.List == nil }), nil
}

// referredNodes returns the claimants, holders and owners that peers mentioned in their responses, excluding nodes that
// were already queried. It also excludes dead owners, which peers keep listing until they are removed from the ring.
func (t *Tracker) referredNodes(found []Holding, queried []member.Member) []member.Member {
	seen := map[string]bool{t.cfg.Self.ID: true}
	for _, m := range queried {
		seen[m.ID] = true
	}

	var more []member.Member
	for _, h := range found {
		listed := slices.Concat(h.claims, h.holders)
		if !t.isGone(h.owner) {
			listed = append(listed, h.owner)
		}

		for _, id := range listed {
			m, ok := t.deps.Members.Lookup(id)
			if ok && !seen[id] {
				seen[id] = true
				more = append(more, m)
			}
		}
	}

	return more
}

// claims tracks this node's claims and the claims recently announced by peers.
type claims struct {
	self string // this node's ID

	mu     sync.Mutex
	local  map[oci.Digest]*localClaim
	remote map[oci.Digest][]nodeClaim // peers' claims
	clock  uint64                     // logical clock that orders peers' claims relative to local claims
}

type localClaim struct {
	users     int  // number of unreleased Claim calls
	reading   bool // the claim succeeded and this node is downloading
	hasPieces bool
	expires   time.Time // ignored until users drops to zero
}

// isActive reports whether other nodes must respect the claim. It returns false if m is nil.
func (m *localClaim) isActive() bool {
	if m == nil {
		return false
	}
	return m.users > 0 || time.Now().Before(m.expires)
}

// A nodeClaim is a node's announcement that it is about to download a blob.
type nodeClaim struct {
	node      string
	hasPieces bool
	arrived   uint64 // value of claims.clock on arrival
	expires   time.Time
}

func (r *nodeClaim) takesPrecedence(other *nodeClaim) bool {
	if r.hasPieces != other.hasPieces {
		return r.hasPieces
	}
	return r.node < other.node
}

func newClaims(self string) *claims {
	return &claims{self: self, local: make(map[oci.Digest]*localClaim), remote: make(map[oci.Digest][]nodeClaim)}
}

// begin adds a reference to this node's claim on d, creating the claim if necessary. It reports whether this node is
// already downloading the blob, and returns a clock value for c.start. The caller must eventually call c.release.
func (c *claims) begin(d oci.Digest, hasPieces bool) (reading bool, began uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.local[d]
	if m == nil || m.users == 0 {
		m = &localClaim{}
		c.local[d] = m
	}

	m.users++
	m.hasPieces = m.hasPieces || hasPieces
	return m.reading, c.clock
}

// start marks d as being downloaded by this node and returns "". If final is false and a peer's claim takes precedence,
// start returns that peer's ID instead.
//
// began is the clock value returned by c.begin. Claims received before then are ignored, because the caller has already
// queried those claimants. Claims from nodes in the without list are also ignored.
func (c *claims) start(d oci.Digest, began uint64, without []string, final bool) (winner string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.local[d]
	if !m.reading && !final {
		mine := &nodeClaim{node: c.self, hasPieces: m.hasPieces}
		for _, r := range c.peerClaims(d) {
			if r.arrived > began && r.takesPrecedence(mine) && !slices.Contains(without, r.node) {
				return r.node
			}
		}
	}

	m.reading = true
	return ""
}

// release drops a reference to this node's claim on d, and deletes the claim when none remain. After a successful
// download, the claim stays visible for timing.HintTTL so that peers have time to discover the blob.
func (c *claims) release(d oci.Digest, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.local[d]
	m.users--
	if m.users > 0 {
		return
	}

	m.expires = time.Now().Add(timing.HintTTL)
	if !ok || !m.reading {
		delete(c.local, d)
	}
}

// compare handles a peer's query about d. It records the peer's claim, if any, unless this node is already downloading
// the blob. The reading result reports whether this node is downloading, pending is this node's undecided claim (or
// nil), and others lists the remaining claimants.
func (c *claims) compare(
	d oci.Digest, caller string, claim *nodeClaim,
) (reading bool, pending *nodeClaim, others []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if m := c.local[d]; m.isActive() {
		reading = m.reading
		if !reading {
			pending = &nodeClaim{node: c.self, hasPieces: m.hasPieces}
		}
	}

	for _, r := range c.peerClaims(d) {
		if r.node != caller {
			others = append(others, r.node)
		}
	}

	if claim != nil && !reading {
		c.remote[d] = slices.DeleteFunc(c.remote[d], func(r nodeClaim) bool { return r.node == caller })
		c.clock++
		claim.arrived = c.clock
		claim.expires = time.Now().Add(timing.HintTTL)
		c.remote[d] = append(c.remote[d], *claim)
	}

	return reading, pending, others
}

func (c *claims) isReading(d oci.Digest) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.local[d]
	return m.isActive() && m.reading
}

// IsReading reports whether this node is downloading d from the upstream, or finished doing so within timing.HintTTL.
// If so, it serves the blob to peers regardless of ring ownership.
func (t *Tracker) IsReading(d oci.Digest) bool { return t.claims.isReading(d) }

// claimants returns the other nodes that have recently claimed a blob.
func (c *claims) claimants(d oci.Digest) (nodes []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.peerClaims(d) {
		nodes = append(nodes, r.node)
	}
	return nodes
}

// peerClaims returns the claims that other nodes have on a blob, and deletes those that have expired. The caller holds
// mu.
func (c *claims) peerClaims(d oci.Digest) []nodeClaim {
	now := time.Now()
	left := slices.DeleteFunc(c.remote[d], func(r nodeClaim) bool { return now.After(r.expires) })
	if len(left) == 0 {
		delete(c.remote, d)
		return nil
	}
	c.remote[d] = left
	return left
}

func (c *claims) expire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for d := range c.remote {
		c.peerClaims(d)
	}
	maps.DeleteFunc(c.local, func(_ oci.Digest, m *localClaim) bool { return !m.isActive() })
}
