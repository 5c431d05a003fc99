package replicas

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// demoteMisplaced turns up to maxBatch hosted blobs that belong on other nodes into cached ones, which may be evicted. It first
// asks all replica nodes whether they have the blobs, and each of them then keeps its copy for at least Config.CompareEvery. So
// two nodes never give up a blob because each relies on the other. The replica nodes also get the recovery notes. A blob that one
// of them lacks stays hosted and is recorded for repair.
//
// It reports whether the caller should call it again for more blobs. It reports false when it has demoted none, when a
// replica node did not answer or take the notes, and when it stopped early because the ring changed or the answers became too old.
func (r *repairer) demoteMisplaced(ctx context.Context, l *layout) bool {
	began := time.Now()
	unusedSince := began.Add(-r.cfg.CompareEvery)
	candidates := r.demotable(l, unusedSince)
	unconfirmed := make(map[oci.Digest]bool)
	byNode := make(map[string][]oci.Digest)
	for d, replicas := range candidates {
		for _, id := range replicas {
			byNode[id] = append(byNode[id], d)
		}
	}
	for id, digests := range byNode {
		have, err := r.client.offer(ctx, l.up[id], digests)
		if err == nil {
			err = r.client.copyNotes(ctx, l.up[id], have) // a demoted copy loses its note, and the catalog may be lost
		}
		if err != nil {
			r.peers[id].compared = false // until the next comparison
			return false
		}
		for _, d := range digests {
			if !have[d] {
				unconfirmed[d] = true
				r.peers[id].found.missing[d] = &missingCopy{since: began}
			}
		}
	}
	demoted := false
	for d := range candidates {
		if ringHash(r.farm.View(), r.catalog.ID()) != l.ringHash() || time.Since(began) > r.cfg.CompareEvery/2 {
			return false
		}
		if unconfirmed[d] {
			continue
		}
		if err := r.local.demote(d, unusedSince); err != nil {
			r.log.Warn("blob not demoted to the cache", slog.String("digest", d.String()), slog.Any("error", err))
			continue
		}
		demoted = true
	}
	return demoted
}

// demotable returns up to maxBatch hosted blobs that this node need not keep, each with the IDs of its replica nodes. A blob must be
// unused since unusedSince, and have at least Config.Copies replica nodes, one of them trusted. All replica nodes must be up and, by the
// last comparison, have the blob. Blobs that ordinary members have brought are left to demoteUnlinked. The result is empty when repairs
// are switched off, and when the blobs belong to another catalog.
func (r *repairer) demotable(l *layout, unusedSince time.Time) map[oci.Digest][]string {
	out := make(map[oci.Digest][]string)
	if l.misplaced == 0 || r.cfg.noRepair {
		return out
	}
	if !r.catalog.Accepted() { // a new replica node may have accepted this catalog, and would collect the blobs as garbage
		return out
	}
	for _, p := range l.partitions {
		// Fewer than Config.Copies nodes are never enough: gossip may have removed the others from the ring by mistake.
		enough := len(p.replicas) >= r.cfg.Copies && r.trusted.count(p.replicas) > 0
		if p.isReplica || !enough || !p.complete() || !r.allCompared(p.nodes) {
			continue
		}
		for _, b := range p.blobs {
			if len(out) == maxBatch {
				return out
			}
			if r.isMissing(p, b.digest) || r.local.usage.last(b.digest).After(unusedSince) || r.local.unlinked.has(b.digest) {
				continue
			}
			if r.local.isOwn(b.digest) { // l may list a demoted blob of a member, which the offer would make the replica nodes keep
				out[b.digest] = p.replicas
			}
		}
	}
	return out
}

// allCompared reports whether this node has compared its hosted blobs with every other node in nodes; see peerState.compared.
func (r *repairer) allCompared(nodes []member.Member) bool {
	return !slices.ContainsFunc(nodes, func(n member.Member) bool {
		return n.ID != r.cfg.Node && (r.peers[n.ID] == nil || !r.peers[n.ID].compared)
	})
}

// isMissing reports whether a node that should have blob d lacks it.
func (r *repairer) isMissing(p *partition, d oci.Digest) bool {
	return slices.ContainsFunc(p.nodes, func(n member.Member) bool { return r.missingAt(n.ID, d) != nil })
}
