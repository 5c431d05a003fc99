package replicas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/oci"
)

// handOverAtOnce is the number of blobs that HandOver copies at the same time.
const handOverAtOnce = 4

// enoughOrdinary is how many ordinary members must confirm a blob in a drain when no trusted node takes it. Otherwise full
// disks on the few trusted nodes would block all drains.
const enoughOrdinary = 3

// Ready returns nil when this server has the replicas that belong on it.
func (r *Replicator) Ready() error {
	if r.repairer.layout.Load() == nil {
		return errors.New("the replicas are not checked yet")
	}
	return nil
}

// HandOver blocks until the other servers have the hosted blobs of this one. Its error says why they do not.
func (r *Replicator) HandOver(ctx context.Context) error {
	if left, err := r.handOver(ctx); left > 0 {
		return fmt.Errorf("%d hosted blobs have too few replicas on other servers: %w", left, err)
	}
	return nil
}

// handOver copies the hosted blobs on this node to the nodes that must keep them, so that its host can be switched off. Call it
// when the node has left the ring. It checks all blobs and sends those that a node lacks, without the limit Config.RepairRate:
// an operator waits for it. It skips a blob that no repository links, unless its push may still be going on.
//
// left is the number of blobs that are on too few other nodes afterwards, and err the reason for one of them, or the cause of
// ctx. Call HandOver again then: what was copied is not sent twice. Only one call may run at a time.
func (r *Replicator) handOver(ctx context.Context) (left int, err error) {
	// A node receives a blob only once at a time, so HandOver has to wait for the repairs that have begun.
	pace := r.repairer.pace
	defer pace.SetLimit(pace.Limit())
	pace.SetLimit(rate.Inf)

	var all []oci.Digest
	r.local.store.EachHosted(func(d oci.Digest, _ int64) bool {
		all = append(all, d)
		return true
	})
	for some := range slices.Chunk(all, maxItems) {
		failed, failure := r.handOverSome(ctx, some)
		left, err = left+failed, cmp.Or(err, failure)
		if ctx.Err() != nil {
			return len(all), context.Cause(ctx)
		}
	}
	return left, err
}

// handOverSome copies at most maxItems blobs to the replica nodes that lack them, and waits for that. It skips blobs that are no
// longer needed (see neededBlobs) or were deleted. failed counts the blobs that reached too few nodes; err is the first reason.
func (r *Replicator) handOverSome(ctx context.Context, digests []oci.Digest) (failed int, err error) {
	needed := r.neededBlobs(ctx, digests)
	lacking := r.lackingSomewhere(ctx, needed)
	errs := make([]error, len(lacking))
	var g errgroup.Group
	g.SetLimit(handOverAtOnce)
	for i, d := range lacking {
		g.Go(func() error {
			p := &replication{r: r, digest: d, note: r.local.store.Note(d), tried: make(map[string]bool), results: make(chan delivery)}
			if errs[i] = p.run(ctx); errs[i] == nil {
				errs[i] = p.addBelievedCopies(ctx)
			}
			if _, err := r.local.store.Stat(d); errors.Is(err, oci.ErrNotFound) { // deleted meanwhile; the error of a peer proves nothing
				errs[i] = nil
			}
			return nil
		})
	}
	_ = g.Wait()
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	if len(errs) == 0 {
		return 0, nil
	}
	return len(errs), errs[0]
}

// addBelievedCopies delivers the blob to further trusted nodes until Config.MinCopies of them have it, because ordinary members may lie.
// When it has tried all trusted nodes, one trusted holder is enough. Without one, it tries ordinary members until enoughOrdinary have the
// blob. If it runs out of nodes first, it returns the errors of all failed deliveries, or nil if none has failed.
func (p *replication) addBelievedCopies(ctx context.Context) error {
	for {
		trusted := p.r.trusted.count(idsOf(p.holders))
		if trusted >= p.r.cfg.MinCopies {
			return nil
		}
		next := p.r.replicasAmong(p.digest, 1, func(id string) bool { return !p.tried[id] && p.r.trusted(id) })
		if len(next) == 0 {
			if trusted > 0 || len(p.holders) >= enoughOrdinary {
				return nil
			}
			next = p.r.replicasAmong(p.digest, 1, func(id string) bool { return !p.tried[id] })
		}
		if len(next) == 0 {
			return errors.Join(p.errs...)
		}
		p.tried[next[0].ID] = true
		p.record(ctx, delivery{next[0], p.r.deliver(ctx, next[0], p.digest, p.note)})
	}
}

// neededBlobs returns the digests that a repository links or that were pushed or used within Config.Grace. When the catalog cannot
// be asked, it returns the digests regardless of links and age.
//
// Blobs that count against an ordinary member's quota are an exception if the member has brought them: they need a
// link that the catalog confirms. Other nodes would otherwise accept them as this node's blobs, outside that quota.
func (r *Replicator) neededBlobs(ctx context.Context, digests []oci.Digest) []oci.Digest {
	linked, err := linkedBlobs(ctx, r.catalog, digests)
	if err != nil {
		linked = make([]bool, len(digests))
	}
	since := time.Now().Add(-r.cfg.Grace)
	var needed []oci.Digest
	for i, d := range digests {
		if linked[i] || r.local.isOwn(d) && (err != nil || r.local.usedSince(d, since)) {
			needed = append(needed, d)
		}
	}
	return needed
}

// lackingSomewhere returns the digests that need more copies. It offers each blob to its other replica nodes and additional trusted
// nodes. A blob needs more copies when one of them lacks it or does not answer. It also does when they are fewer than enoughOrdinary and
// none is trusted. Each node marks the blobs that it has as hosted and as used now, and receives their recovery notes.
func (r *Replicator) lackingSomewhere(ctx context.Context, digests []oci.Digest) []oci.Digest {
	up, byNode := membersUp(r.cfg.Node, r.farm), make(map[string][]oci.Digest)
	lacking := make(map[oci.Digest]bool)
	for _, d := range digests {
		nodes := r.replicas(d, r.cfg.Copies)
		nodes = append(nodes, r.additionalNodes(d, nodes)...)
		lacking[d] = r.trusted.count(idsOf(nodes)) == 0 && len(nodes) < enoughOrdinary
		for _, node := range nodes {
			byNode[node.ID] = append(byNode[node.ID], d)
		}
	}
	delete(byNode, r.cfg.Node)
	for id, asked := range byNode {
		have, _ := r.peers.offer(ctx, up[id], asked) // none after an error: then each blob is tried, which names the error
		_ = r.peers.copyNotes(ctx, up[id], have)     // the node also reads them from the catalog
		for _, d := range asked {
			lacking[d] = lacking[d] || !have[d]
		}
	}
	return slices.DeleteFunc(slices.Clone(digests), func(d oci.Digest) bool { return !lacking[d] })
}
