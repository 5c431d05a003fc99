package replicas

import (
	"maps"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
	"github.com/pullonce/pullonce/ring"
)

// A summary stands for a set of blobs. Equal sets have equal summaries; different sets almost surely have different ones.
type summary struct {
	count uint32
	hash  uint64 // exclusive or of the blobs' hashes
}

// add adds a set that has no blob in common with s.
func (s *summary) add(other summary) {
	s.count += other.count
	s.hash ^= other.hash
}

// summaryOf returns the summary of a single blob. All nodes must compute the same one.
func summaryOf(d oci.Digest) summary { return summary{1, xxhash.Sum64String(d.String())} }

func (s summary) proto() *copiespb.CompareRequest_Summary {
	return &copiespb.CompareRequest_Summary{Count: s.count, Hash: s.hash}
}

func summaryFrom(p *copiespb.CompareRequest_Summary) summary {
	return summary{p.GetCount(), p.GetHash()}
}

// A layout says which hosted blobs this node has and which nodes should have them. It never changes.
type layout struct {
	farmState
	changes    uint64 // of the blob store's hosted blobs
	partitions map[int]*partition
	peers      map[string]*peerShare // by node ID
	misplaced  int                   // blobs on this node that belong on other nodes
}

// A farmState is what a layout depends on besides the blobs.
type farmState struct {
	view    *ring.View
	catalog string // ID of the catalog
	up      map[string]member.Member
	lost    []string // members that have been down for longer than Config.CompareEvery, sorted
	trusted []string // the trusted members of the ring
}

// equal reports whether both states lead to the same layout.
func (s farmState) equal(o farmState) bool {
	sameAddress := func(a, b member.Member) bool { return a.PeerAddr == b.PeerAddr }
	return s.view == o.view && s.catalog == o.catalog && slices.Equal(s.lost, o.lost) && slices.Equal(s.trusted, o.trusted) &&
		maps.EqualFunc(s.up, o.up, sameAddress)
}

// ringHash returns a number that two nodes have in common when they use the same ring and the same catalog. Without the
// catalog, two farms that were connected by mistake would give up copies to each other.
func ringHash(view *ring.View, catalog string) uint64 {
	return view.Hash() ^ anyRingHash(catalog)
}

// anyRingHash returns a number that two nodes have in common when they use the same catalog. A request has it in place of
// ringHash when the answer does not depend on the ring.
func anyRingHash(catalog string) uint64 { return xxhash.Sum64String(catalog) }

// ringHash returns the number by which other nodes recognize the ring and the catalog of l.
func (l *layout) ringHash() uint64 { return ringHash(l.view, l.catalog) }

// copies returns the number of nodes that should have each blob.
func (l *layout) copies(cfg Config) int { return min(cfg.Copies, max(1, len(l.view.Members()))) }

// A partition is a part of the ring with at least one hosted blob on this node. All its blobs belong on the same nodes.
type partition struct {
	placement
	blobs   []blob
	summary summary
}

type blob struct {
	digest oci.Digest
	size   int64
}

// A placement says which nodes should have the blobs of a partition.
type placement struct {
	replicas  []string        // IDs of the replica nodes: those that the ring names, best first, up or down
	nodes     []member.Member // the nodes that should have the blobs now: replica nodes that are up, then stand-ins
	isReplica bool            // this node is a replica node
}

// complete reports whether all replica nodes are up.
func (p placement) complete() bool {
	up := 0
	for _, n := range p.nodes {
		if slices.Contains(p.replicas, n.ID) {
			up++
		}
	}
	return up == len(p.replicas)
}

// A peerShare lists the partitions whose blobs another node should have.
type peerShare struct {
	node    member.Member // zero while the node is down
	summary summary       // of the shared partitions
	shared  []int         // the partitions for which both nodes are replica nodes
	others  []int         // partitions that belong on the other node only, or for which it stands in
}

// newLayout groups the hosted blobs on this node by partition, and computes which nodes must have each partition. It
// reuses the placements in old, which may be nil, if the state of the farm is still the same.
func newLayout(cfg Config, local *localCopies, state farmState, old *layout) *layout {
	l := &layout{
		farmState: state, changes: local.store.HostedChanges(), // read first: later changes lead to another layout
		partitions: make(map[int]*partition), peers: make(map[string]*peerShare),
	}
	if old != nil && !old.equal(state) {
		old = nil
	}
	local.store.EachHosted(func(d oci.Digest, size int64) bool {
		at := state.view.Partition(d)
		p := l.partitions[at]
		switch {
		case p != nil:
		case old != nil && old.partitions[at] != nil:
			p = &partition{placement: old.partitions[at].placement}
		default:
			p = &partition{placement: place(cfg, state, d)}
		}
		l.partitions[at] = p
		p.blobs = append(p.blobs, blob{d, size})
		p.summary.add(summaryOf(d))
		return true
	})
	for at, p := range l.partitions {
		l.share(cfg.Node, at, p)
	}
	return l
}

// place returns the nodes that must keep the blobs of d's partition. When fewer than Config.MinCopies replica nodes remain because the
// others are in state.lost, the next nodes on the ring stand in. It does not replace nodes earlier, because most nodes that go down are
// back soon. Before this node has joined a ring, it is the only replica node.
//
// When the ring names fewer than Config.MinCopies trusted nodes, the next trusted ones are additional replica nodes.
func place(cfg Config, state farmState, d oci.Digest) placement {
	if state.view.Empty() {
		return placement{replicas: []string{cfg.Node}, nodes: []member.Member{{ID: cfg.Node}}, isReplica: true}
	}
	p := placement{replicas: state.view.Replicas(d, cfg.Copies, nil)}
	trusted := trustedNodes(func(id string) bool { return slices.Contains(state.trusted, id) })
	if n, eligible := trusted.additional(p.replicas, cfg.MinCopies); n > 0 {
		p.replicas = slices.Concat(p.replicas, state.view.Replicas(d, n, eligible))
	}
	p.isReplica = slices.Contains(p.replicas, cfg.Node)
	left := 0
	for i, id := range p.replicas {
		if node, up := state.up[id]; up {
			p.nodes = append(p.nodes, node)
		}
		if i < cfg.Copies && !slices.Contains(state.lost, id) { // an additional node may have had no space
			left++
		}
	}
	if left >= min(cfg.MinCopies, len(p.replicas)) {
		return p
	}
	for _, id := range state.view.Replicas(d, cfg.Copies, func(id string) bool { _, up := state.up[id]; return up }) {
		if !slices.Contains(p.replicas, id) {
			p.nodes = append(p.nodes, state.up[id])
		}
	}
	return p
}

// share adds partition p, which has the number at, to l.peers for every other node that should have its blobs. self is
// this node's ID. If this node is no replica node for p, share also counts the blobs of p as misplaced.
func (l *layout) share(self string, at int, p *partition) {
	if !p.isReplica {
		l.misplaced += len(p.blobs)
	}
	of := func(id string) *peerShare {
		if l.peers[id] == nil {
			l.peers[id] = &peerShare{node: l.up[id]}
		}
		return l.peers[id]
	}
	if p.isReplica {
		for _, id := range p.replicas { // also those that seem to be down: they may ask
			if id != self {
				s := of(id)
				s.summary.add(p.summary)
				s.shared = append(s.shared, at)
			}
		}
	}
	for _, node := range p.nodes {
		if node.ID != self && !(p.isReplica && slices.Contains(p.replicas, node.ID)) {
			s := of(node.ID)
			s.others = append(s.others, at)
		}
	}
}

// digests returns all blobs of some partitions.
func (l *layout) digests(partitions []int) []oci.Digest {
	var out []oci.Digest
	for _, at := range partitions {
		for _, b := range l.partitions[at].blobs {
			out = append(out, b.digest)
		}
	}
	return out
}

// downtimes remembers since when members of the ring have been down.
type downtimes map[string]time.Time

// update stores since when each member of the ring is down, and deletes the times of members that are up again or have
// left. It returns the IDs of members that have been down for longer than limit, sorted.
func (t downtimes) update(view *ring.View, up map[string]member.Member, limit time.Duration) (lost []string) {
	now, members := time.Now(), make(map[string]bool)
	for _, m := range view.Members() {
		if _, isUp := up[m.ID]; isUp {
			continue
		}
		members[m.ID] = true
		if _, known := t[m.ID]; !known {
			t[m.ID] = now
		}
		if now.Sub(t[m.ID]) > limit {
			lost = append(lost, m.ID)
		}
	}
	maps.DeleteFunc(t, func(id string, _ time.Time) bool { return !members[id] })
	slices.Sort(lost)
	return lost
}
