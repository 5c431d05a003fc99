package replicas

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

const (
	checkEvery  = time.Second     // how often the ring, the members and the hosted blobs are checked for changes
	replanEvery = 5 * time.Second // how often waiting repairs are looked at again while nothing changes

	// After a change of the ring, this node compares its blobs with all peers within firstCompare, or later in large farms.
	firstCompare        = 3 * time.Second
	firstComparePerPeer = 100 * time.Millisecond
	// After errOtherRing the next comparison comes sooner than usual.
	otherRingWait = 5 * time.Second

	maxComparisons  = 8  // at the same time
	peersPerCompare = 16 // peers to compare with in one Config.CompareEvery, so that large farms are quiet, too

	// A batch of repairs ends at maxBatch blobs or after batchSeconds at the configured rate. Then more urgent ones go
	// first.
	maxBatch     = 256
	batchSeconds = 2

	// maxBatches is the number of nodes that get a batch at the same time. All share the rate, so with many more a
	// receiver would see a stall.
	maxBatches = 4

	maxSenders    = 4       // for each batch
	minSenderRate = 4 << 20 // bytes per second; with a lower repair rate fewer blobs are sent at once
)

// A repairer finds nodes that lack copies of this node's hosted blobs, and sends them. It also demotes copies that belong on
// other nodes. Only the goroutine of run changes its state, so most fields need no lock. A separate goroutine sends each
// batch, so a slow node delays only its own repairs.
type repairer struct {
	cfg     Config
	farm    Farm
	catalog Catalog
	trusted trustedNodes
	local   *localCopies
	client  *peerClient
	pace    *rate.Limiter
	log     *slog.Logger

	layout atomic.Pointer[layout] // nil until run has started

	peers     map[string]*peerState // by node ID
	downtimes downtimes
	unlinked  map[oci.Digest]time.Time // blobs that no repository linked, and until when that is believed
	queue     []*repair                // the most urgent first
	planned   time.Time                // when queue was made
	progress  bool                     // nodes have got copies since then

	running  map[string]bool // IDs of the nodes that are getting a batch
	finished chan *batch     // has room for all running batches
	senders  sync.WaitGroup

	belowCopies, repairing, repaired, repairedBytes atomic.Int64
}

// A peerState is what this node knows about the copies on another node.
type peerState struct {
	ring     uint64 // the ring for which the fields below hold
	next     time.Time
	compared bool // found is complete for this ring, and the node uses it too; a demotion needs that
	found    *comparison
	differs  time.Time // when the rings began to differ, or the last compareAnyRing since; zero while they are equal
	paused   time.Time // nothing is sent before this time: the node is full or does not answer
}

// A repair is a copy to send to a node.
type repair struct {
	to     member.Member
	blob   blob
	copies int    // nodes that have the blob, as far as this node knows
	order  uint64 // different nodes send blobs of the same urgency in a different order
}

// A batch holds repairs for one node. It belongs to the goroutine that sends it, until that passes it to repairer.finished.
type batch struct {
	to      member.Member
	repairs []*repair
	results []repairResult // one for each repair; nil when the node has not answered the offer
}

// A repairResult is the answer of a node to one repair.
type repairResult struct {
	status copiespb.StoreReply_Status
	err    error
}

// newRepairer returns a repairer that has compared nothing yet. The caller must call run.
func newRepairer(cfg Config, parts Parts, local *localCopies, client *peerClient, log *slog.Logger) *repairer {
	pace := rate.NewLimiter(rate.Inf, 0)
	if cfg.RepairRate > 0 {
		pace = rate.NewLimiter(rate.Limit(cfg.RepairRate), cfg.MessageBytes)
	}
	return &repairer{
		cfg: cfg, farm: parts.Farm, catalog: parts.Catalog, trusted: parts.Trusted, local: local, client: client, pace: pace, log: log,
		peers: make(map[string]*peerState), downtimes: make(downtimes), unlinked: make(map[oci.Digest]time.Time),
		running: make(map[string]bool), finished: make(chan *batch, maxBatches),
	}
}

// run compares the hosted blobs with those of other nodes, sends them the copies that they should have but do not, and
// demotes blobs that belong elsewhere. It blocks until ctx ends and returns the error of ctx. Other errors are logged
// and the repair is tried again later.
func (r *repairer) run(ctx context.Context) error {
	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	defer r.senders.Wait()
	for {
		l, changed := r.updateLayout()
		changed = r.compareDue(ctx, l) || changed || r.progress
		if changed || r.anyMissing() && time.Since(r.planned) >= replanEvery {
			r.plan(l)
		}
		r.repairUntil(ctx, l, r.planned.Add(replanEvery))
		for began := time.Now(); ctx.Err() == nil && time.Since(began) < replanEvery && r.demoteMisplaced(ctx, l); {
			l, _ = r.updateLayout()
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case b := <-r.finished:
			r.recordBatch(ctx, b)
		case <-tick.C:
		}
	}
}

// updateLayout returns the layout for the current members of the farm and the hosted blobs on this node. It computes
// and stores a new one if either has changed since the last call; changed reports that. A new layout empties the queue of repairs.
func (r *repairer) updateLayout() (l *layout, changed bool) {
	state := farmState{view: r.farm.View(), catalog: r.catalog.ID(), up: membersUp(r.cfg.Node, r.farm)}
	state.lost = r.downtimes.update(state.view, state.up, r.cfg.CompareEvery)
	state.trusted = r.trusted.inRing(state.view)
	old := r.layout.Load()
	if old != nil && old.equal(state) && old.changes == r.local.store.HostedChanges() {
		return old, false
	}
	l = newLayout(r.cfg, r.local, state, old)
	r.layout.Store(l)
	r.queue = nil // it may name nodes that duePeers deletes from r.peers
	return l, true
}

// compareDue compares hosted blobs with every node whose next comparison is due, and stores the results in r.peers. It
// blocks until all have answered or timed out; failures are only logged. It reports whether there may be new copies to
// repair.
func (r *repairer) compareDue(ctx context.Context, l *layout) (changed bool) {
	due := r.duePeers(l)
	found, errs := make([]*comparison, len(due)), make([]error, len(due))
	var g errgroup.Group
	g.SetLimit(maxComparisons)
	for i, id := range due {
		p := r.peers[id]
		g.Go(func() error {
			found[i], errs[i] = r.client.comparePeer(ctx, l, l.peers[id], p)
			return nil
		})
	}
	_ = g.Wait()
	for i, id := range due {
		changed = r.recordComparison(r.peers[id], found[i], errs[i]) || changed
		if err := errs[i]; err != nil && ctx.Err() == nil && !errors.Is(err, errOtherRing) {
			r.log.Debug("copies not compared", slog.String("peer", id), slog.Any("error", err))
		}
	}
	return changed
}

// duePeers returns the IDs of the nodes whose next comparison is due. It adds missing entries to r.peers and deletes
// those of nodes that are down or share no blobs with this node. After a change of the ring, it spreads the first
// comparisons over some time.
func (r *repairer) duePeers(l *layout) (due []string) {
	now, hash := time.Now(), l.ringHash()
	spread := max(firstCompare, time.Duration(len(l.peers))*firstComparePerPeer)
	for id := range r.peers {
		if share := l.peers[id]; share == nil || share.node.ID == "" {
			delete(r.peers, id)
		}
	}
	for id, share := range l.peers {
		if share.node.ID == "" {
			continue
		}
		p := r.peers[id]
		if p == nil {
			p = &peerState{}
			r.peers[id] = p
		}
		if p.ring != hash {
			p.ring, p.compared = hash, false
			// Never postpone a comparison: a member can change the ring every second.
			if soon := now.Add(rand.N(spread)); p.next.IsZero() || soon.Before(p.next) {
				p.next = soon
			}
		}
		if !now.Before(p.next) {
			due = append(due, id)
		}
	}
	return due
}

// recordComparison stores the result of a comparison in p and sets the time of the next one. When found is nil, the earlier
// result stays. With errOtherRing the node no longer counts as compared. It reports whether the list of repairs must be
// planned again.
func (r *repairer) recordComparison(p *peerState, found *comparison, err error) (changed bool) {
	p.next = time.Now().Add(r.compareInterval(len(r.peers)))
	switch {
	case errors.Is(err, errOtherRing):
		p.compared, p.next = false, time.Now().Add(min(otherRingWait, r.cfg.CompareEvery))
		p.found = cmp.Or(found, p.found)
		return found != nil
	case err != nil:
		return false
	}
	changed = !p.compared || len(found.missing) > 0 || len(p.found.missing) > 0
	p.compared, p.found = true, found
	return changed
}

// compareInterval returns the time until the next comparison with a node, when this node has so many peers. It is random,
// so that nodes do not all compare at the same time.
func (r *repairer) compareInterval(peers int) time.Duration {
	rounds := max(1, (peers+peersPerCompare-1)/peersPerCompare)
	every := r.cfg.CompareEvery * time.Duration(rounds)
	return every*9/10 + rand.N(every/5+1)
}

// plan replaces the queue of repairs by a new one, with the blobs that have the fewest copies first. It also stores the
// number of blobs with too few copies for the statistics.
func (r *repairer) plan(l *layout) {
	r.planned, r.queue, r.progress = time.Now(), nil, false
	for d, until := range r.unlinked {
		if r.planned.After(until) {
			delete(r.unlinked, d)
		}
	}
	below := 0
	for _, p := range l.partitions {
		for _, b := range p.blobs {
			if _, unlinked := r.unlinked[b.digest]; !unlinked && r.planBlob(l, p, b) {
				below++
			}
		}
	}
	r.belowCopies.Store(int64(below))
	slices.SortFunc(r.queue, func(a, b *repair) int {
		return cmp.Or(cmp.Compare(a.copies, b.copies), cmp.Compare(a.order, b.order))
	})
}

// planBlob adds a repair to the queue for every node that should have blob b but does not. If several nodes have the
// blob, the first one repairs it at once; each further one waits longer, in case those before it do not. A repair that
// failed lately is left out until its next attempt is due.
//
// planBlob reports whether the blob has too few copies. Only the first node that has the blob reports true, so that the
// farm counts each blob once.
func (r *repairer) planBlob(l *layout, p *partition, b blob) (below bool) {
	copies, before, counted := 1, 0, false // this node has one
	var lacking []member.Member
	for _, node := range p.nodes {
		switch {
		case node.ID == r.cfg.Node:
			counted = true
		case r.missingAt(node.ID, b.digest) != nil:
			lacking = append(lacking, node)
		case r.peers[node.ID] != nil && r.peers[node.ID].compared || slices.Contains(p.replicas, node.ID):
			copies++ // a replica node is believed to have the blob until a comparison shows that it does not
			if !counted {
				before++
			}
		}
	}
	for _, node := range lacking {
		patience := time.Duration(before) * r.compareInterval(len(r.peers)) * 3 / 2
		if !r.isDue(node.ID, b.digest, r.planned) || r.planned.Sub(r.missingAt(node.ID, b.digest).since) < patience {
			continue
		}
		r.queue = append(r.queue, &repair{
			to: node, blob: b, copies: copies, order: summaryOf(b.digest).hash ^ xxhash.Sum64String(r.cfg.Node),
		})
	}
	return before == 0 && copies < l.copies(r.cfg)
}

// anyMissing reports whether any node lacks a copy, as far as this node knows.
func (r *repairer) anyMissing() bool {
	for _, p := range r.peers {
		if p.found != nil && len(p.found.missing) > 0 {
			return true
		}
	}
	return false
}

// missingAt returns the entry of blob d if a node lacks it, as far as this node knows, and else nil.
func (r *repairer) missingAt(id string, d oci.Digest) *missingCopy {
	p := r.peers[id]
	if p == nil || p.found == nil {
		return nil
	}
	return p.found.missing[d]
}

// isDue reports whether a node lacks blob d, and no earlier failure delays the repair beyond now.
func (r *repairer) isDue(id string, d oci.Digest, now time.Time) bool {
	m := r.missingAt(id, d)
	return m != nil && !now.Before(m.retry) && !now.Before(r.peers[id].paused)
}

// repairUntil starts batches from the queue and records their results. It returns at the deadline, when ctx ends, or when no
// batch runs and none can start. Batches that still run continue in the background.
func (r *repairer) repairUntil(ctx context.Context, l *layout, deadline time.Time) {
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	for ctx.Err() == nil && time.Now().Before(deadline) {
		if r.startBatch(ctx, l) {
			continue
		}
		if len(r.running) == 0 {
			return
		}
		select {
		case b := <-r.finished:
			r.recordBatch(ctx, b)
		case <-timer.C:
			return
		case <-ctx.Done():
		}
	}
}

// startBatch starts a goroutine that sends the most urgent repairs of a node without a running batch. It reports whether it has
// taken repairs from the queue. It takes none when maxBatches run, the ring has changed, or repairs are switched off.
func (r *repairer) startBatch(ctx context.Context, l *layout) bool {
	next := slices.IndexFunc(r.queue, func(j *repair) bool { return !r.running[j.to.ID] })
	if next < 0 || len(r.running) == maxBatches || r.cfg.noRepair || ringHash(r.farm.View(), r.catalog.ID()) != l.ringHash() {
		return false
	}
	b := &batch{to: r.queue[next].to}
	if b.repairs = r.dropUnlinked(ctx, r.takeRepairs(b.to.ID)); len(b.repairs) == 0 {
		return true
	}
	r.running[b.to.ID] = true
	r.repairing.Add(int64(len(b.repairs)))
	r.senders.Go(func() {
		b.results = r.sendBatch(ctx, b)
		r.repairing.Add(-int64(len(b.repairs)))
		r.finished <- b
	})
	return true
}

// takeRepairs removes the first repairs for a node from the queue, and returns as many as fit into one batch. It drops those
// that are no longer due: the plan may be older than the results of the node's last batch.
func (r *repairer) takeRepairs(id string) (taken []*repair) {
	now, bytes, full := time.Now(), int64(0), false
	r.queue = slices.DeleteFunc(r.queue, func(j *repair) bool {
		if full || j.to.ID != id {
			return false
		}
		if !r.isDue(id, j.blob.digest, now) {
			return true
		}
		bytes += j.blob.size
		full = len(taken) == maxBatch || len(taken) > 0 && r.cfg.RepairRate > 0 && bytes > batchSeconds*r.cfg.RepairRate
		if !full {
			taken = append(taken, j)
		}
		return !full
	})
	return taken
}

// dropUnlinked returns batch without the blobs that no repository links: the next garbage collection deletes those. It
// remembers them in r.unlinked, so that the next plans leave them out. Blobs that were used within Config.Grace stay in
// the batch, since their push may not be complete. When the catalog cannot be asked, all stay.
//
// None of this holds for a blob that an ordinary member has brought: it stays only if a repository links it. Other nodes
// would keep it as a blob of a trusted node.
func (r *repairer) dropUnlinked(ctx context.Context, batch []*repair) []*repair {
	now := time.Now()
	doubtful := make(map[oci.Digest]time.Time) // when the blob may be repaired if it is not linked now
	for _, j := range batch {
		d := j.blob.digest
		switch {
		case r.local.unlinked.has(d):
			doubtful[d] = now.Add(linkWithin / 2)
		case !r.local.isOwn(d): // demoted since the plan, or a member is just bringing it
			r.unlinked[d] = now
		case !r.local.usedSince(d, now.Add(-r.cfg.Grace)):
			doubtful[d] = now.Add(relistAfter * r.cfg.CompareEvery)
		}
	}
	digests := slices.Collect(maps.Keys(doubtful))
	linked, err := linkedBlobs(ctx, r.catalog, digests)
	for i, d := range digests {
		if err == nil && !linked[i] || err != nil && !r.local.isOwn(d) {
			r.unlinked[d] = doubtful[d]
		}
	}
	return slices.DeleteFunc(batch, func(j *repair) bool { _, unlinked := r.unlinked[j.blob.digest]; return unlinked })
}

// sendBatch offers the blobs of b to its node, and sends those that the node lacks, several at once. It keeps to
// Config.RepairRate, and blocks until all were sent or failed. It returns one result for each repair, or nil when the offer
// fails. It does not change the state of r.
func (r *repairer) sendBatch(ctx context.Context, b *batch) []repairResult {
	digests := make([]oci.Digest, len(b.repairs))
	for i, j := range b.repairs {
		digests[i] = j.blob.digest
	}
	have, err := r.client.offer(ctx, b.to, digests)
	if err != nil {
		return nil
	}
	_ = r.client.copyNotes(ctx, b.to, have) // the node also reads them from the catalog
	senders := maxSenders
	if r.cfg.RepairRate > 0 {
		senders = int(min(maxSenders, max(1, r.cfg.RepairRate/minSenderRate)))
	}
	var g errgroup.Group
	g.SetLimit(senders)
	results := make([]repairResult, len(digests))
	for i, d := range digests {
		if have[d] {
			results[i].status = copiespb.StoreReply_STATUS_PRESENT
			continue
		}
		g.Go(func() error {
			results[i].status, results[i].err = r.client.send(ctx, b.to, d, r.pace)
			return nil
		})
	}
	_ = g.Wait()
	return results
}

// recordBatch records the results of a batch that has ended. A node that has not answered the offer gets no repairs for a while.
func (r *repairer) recordBatch(ctx context.Context, b *batch) {
	delete(r.running, b.to.ID)
	if b.results == nil {
		r.pause(b.to.ID)
	}
	for i, result := range b.results {
		r.record(ctx, b.repairs[i], result.status, result.err)
	}
}

// record handles the result of sending one blob. When the receiver now has the blob, the copy no longer counts as
// missing. Otherwise the next attempt waits for Config.CompareEvery, and a failure is logged. When the receiver's disk
// is full, it gets no repairs at all for a while. A busy receiver is tried again sooner.
func (r *repairer) record(ctx context.Context, j *repair, status copiespb.StoreReply_Status, err error) {
	switch {
	case err == nil && status == copiespb.StoreReply_STATUS_STORED:
		r.repairedBytes.Add(j.blob.size)
		r.done(j)
		return
	case err == nil && status == copiespb.StoreReply_STATUS_PRESENT:
		r.done(j)
		return
	case err == nil && status == copiespb.StoreReply_STATUS_NO_SPACE:
		r.pause(j.to.ID)
	}
	if m := r.missingAt(j.to.ID, j.blob.digest); m != nil {
		wait := r.cfg.CompareEvery
		if status == copiespb.StoreReply_STATUS_BUSY { // often a node that drains sends the same blob
			wait = min(wait, replanEvery)
		}
		m.retry = time.Now().Add(wait)
	}
	if ctx.Err() == nil && (err != nil || status != copiespb.StoreReply_STATUS_BUSY) {
		r.log.Warn("missing copy not sent", slog.String("digest", j.blob.digest.String()), slog.String("peer", j.to.ID),
			slog.String("status", status.String()), slog.Any("error", err))
	}
}

// done records that a node has the copy that it lacked, so that the next plan leaves the repair out.
func (r *repairer) done(j *repair) {
	r.repaired.Add(1)
	r.progress = true
	if r.missingAt(j.to.ID, j.blob.digest) != nil { // the node may have left during the batch
		delete(r.peers[j.to.ID].found.missing, j.blob.digest)
	}
}

// pause stops all repairs for a node for Config.CompareEvery.
func (r *repairer) pause(id string) {
	if p := r.peers[id]; p != nil {
		p.paused = time.Now().Add(r.cfg.CompareEvery)
	}
}

// stats returns how many blobs have too few copies, are being repaired, were repaired since the start, and are on this
// node although they belong on others.
func (r *repairer) stats() Stats {
	s := Stats{
		BelowCopies: int(r.belowCopies.Load()), Repairing: int(r.repairing.Load()),
		Repaired: r.repaired.Load(), RepairedBytes: r.repairedBytes.Load(),
	}
	if l := r.layout.Load(); l != nil {
		s.Misplaced = l.misplaced
	}
	return s
}
