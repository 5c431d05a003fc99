package replicas

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

const (
	// offerFrom is the size in bytes from which a node is asked whether it has a blob before the blob is sent. Smaller
	// blobs cost less than the question.
	offerFrom = 256 << 10
	// minBusyWait and maxBusyWait bound the wait before a busy node is tried again.
	minBusyWait, maxBusyWait = 20 * time.Millisecond, time.Second
	// renewTimeout bounds Renew: a client waits for it.
	renewTimeout = 3 * time.Second
	// confirmAfter is the duration from which Replicate asks the nodes again whether they have the blob. The copy that was
	// complete first may have been demoted meanwhile; see linkWithin.
	confirmAfter = linkWithin / 3
)

// errRefused means that a node has not stored a copy because it is full or busy, or has lost the copy during the push.
var errRefused = errors.New("copy refused")

// Replicate copies blob d from this node to the nodes that must keep it. It returns when Config.Copies nodes have the
// blob and its recovery note on disk, synced. A node that fails is replaced by the next one on the ring. When no
// further node can take a copy, Config.MinCopies are enough, or one on each node of a smaller farm; see replication.required.
// With fewer copies than that, Replicate fails with ErrTooFew.
//
// It also fails with oci.ErrNotFound when this node does not have the whole blob, when its disk fails, and when ctx ends. Copies
// that were made stay, and the call can be repeated. After success, the copy on this node becomes a cached one if the blob
// belongs on other nodes and they have it, Config.MinCopies trusted ones among them. It stays hosted while the blobs on this node
// belong to another catalog.
//
// The caller must link the blob soon, because other nodes keep it only for linkWithin without a link.
func (r *Replicator) Replicate(ctx context.Context, d oci.Digest, note []byte) error {
	began := time.Now()
	err := r.local.keep(d, "")
	if err == nil {
		err = r.local.addNote(d, "", note)
	}
	if err != nil {
		return fmt.Errorf("replicate %s: %w", d, err)
	}
	lastUse := r.local.usage.last(d)
	p := &replication{r: r, digest: d, note: note, tried: make(map[string]bool), results: make(chan delivery)}
	err = p.run(ctx)
	r.uploads.release(d)
	if err == nil && time.Since(began) > confirmAfter {
		// The repairer may have given up this node's copy meanwhile, and all other holders may lie.
		err = errors.Join(r.local.keep(d, ""), p.confirm(ctx))
		lastUse = r.local.usage.last(d)
	}
	if err != nil {
		return fmt.Errorf("replicate %s: %w", d, err)
	}
	r.stored(d)
	holders := idsOf(p.holders)
	safe := len(holders) >= r.cfg.Copies && r.trusted.count(holders) >= r.cfg.MinCopies
	if slices.Contains(holders, r.cfg.Node) || !safe || !r.catalog.Accepted() {
		return nil
	}
	return r.local.demote(d, lastUse)
}

// idsOf returns the IDs of nodes, in the same order.
func idsOf(nodes []member.Member) []string {
	ids := make([]string, len(nodes))
	for i, node := range nodes {
		ids[i] = node.ID
	}
	return ids
}

// A replication is one blob on its way to the nodes that must keep it. One goroutine uses it.
type replication struct {
	r       *Replicator
	digest  oci.Digest
	note    []byte
	tried   map[string]bool // by node ID
	results chan delivery
	holders []member.Member // nodes that have the blob; this node is one of them only if it is a replica node
	missed  []member.Member // nodes whose delivery has failed, but that may answer a second call; see mayAnswerLater
	errs    []error
}

// A delivery is the result of sending a blob to one node.
type delivery struct {
	node member.Member
	err  error
}

// run delivers the blob to nodes until Config.Copies have it or no nodes are left to try. It contacts as many nodes at
// the same time as copies are missing. It waits for silent or reconnecting nodes only when the others are not enough. It fails
// with ErrTooFew when too few nodes got the blob, and with the cause of ctx.
func (p *replication) run(ctx context.Context) error {
	deliver := func(ctx context.Context, to member.Member) error { return p.r.deliver(ctx, to, p.digest, p.note) }
	for running := 0; ; running-- {
		for len(p.holders)+running < p.r.cfg.Copies && ctx.Err() == nil {
			node, ok := p.nextNode(running)
			if !ok {
				break
			}
			running++
			go func() { p.results <- delivery{node, p.r.peers.watch(ctx, node, deliver)} }()
		}
		if running == 0 {
			break
		}
		p.record(ctx, <-p.results)
	}
	if len(p.holders) < p.required() {
		for i, err := range p.r.peers.retry(ctx, p.missed, deliver) {
			p.record(ctx, delivery{p.missed[i], err})
		}
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return enough(len(p.holders), p.required(), p.errs)
}

// required returns how many holders the blob needs. That is Replicator.required, plus one if a node has refused the blob and an ordinary
// member other than this node holds it. Such a member may have filled the other disks and may lie about its own copy. The result is at
// most Config.Copies.
func (p *replication) required() int {
	refused := slices.ContainsFunc(p.errs, func(err error) bool { return errors.Is(err, errRefused) })
	if refused && slices.ContainsFunc(idsOf(p.holders), func(id string) bool { return id != p.r.cfg.Node && !p.r.trusted(id) }) {
		return min(p.r.required()+1, p.r.cfg.Copies)
	}
	return p.r.required()
}

// confirm asks the nodes that got a copy whether they still have it; each of them then keeps it for linkWithin again. It
// removes the others from p.holders, and fails with ErrTooFew when too few are left.
func (p *replication) confirm(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	asked := p.holders
	errs := onEach(asked, func(node member.Member) error { return p.r.renewOn(ctx, node, p.digest) })
	p.holders = nil
	for i, err := range errs {
		switch {
		case err == nil:
			p.holders = append(p.holders, asked[i])
		case errors.Is(err, oci.ErrNotFound):
			p.errs = append(p.errs, fmt.Errorf("%w: %w", errRefused, err))
		default:
			p.errs = append(p.errs, err)
		}
	}
	return enough(len(p.holders), p.required(), p.errs)
}

// enough returns nil when n is at least required, and else an ErrTooFew joined with errs.
func enough(n, required int, errs []error) error {
	if n >= required {
		return nil
	}
	return errors.Join(append([]error{fmt.Errorf("%w: %d of %d", ErrTooFew, n, required)}, errs...)...)
}

// nextNode returns the next untried node on the ring that is up, and marks it as tried. It returns false when there is none.
// running is the number of deliveries that have no result yet. A slow node is returned only when there would be fewer copies than
// the push needs.
func (p *replication) nextNode(running int) (member.Member, bool) {
	slow := p.r.peers.slow
	nodes := p.r.replicas(p.digest, p.r.cfg.Copies+len(p.tried)+slow.count())
	nodes = slices.DeleteFunc(nodes, func(node member.Member) bool { return p.tried[node.ID] })
	fast, late := slow.split(nodes)
	if len(fast) == 0 && len(p.holders)+running < p.required() {
		fast = late
	}
	if len(fast) == 0 {
		return member.Member{}, false
	}
	p.tried[fast[0].ID] = true
	return fast[0], true
}

// record adds the result of one delivery to p: a copy that was made, or an error. It logs and counts an error, unless
// ctx has ended.
func (p *replication) record(ctx context.Context, result delivery) {
	if result.err == nil {
		p.holders = append(p.holders, result.node)
		return
	}
	p.errs = append(p.errs, result.err)
	if mayAnswerLater(result.err) {
		p.missed = append(p.missed, result.node)
	}
	if ctx.Err() != nil {
		return
	}
	p.r.failed.Add(1)
	p.r.log.LogAttrs(ctx, slog.LevelWarn, "copy not stored on a node", slog.String("digest", p.digest.String()),
		slog.String("peer", result.node.ID), slog.Any("error", result.err))
}

// deliver makes sure that a node has blob d and its recovery note on disk. It sends the blob unless the node has it
// already, for example because the upload was forwarded. While the node is busy, deliver tries again for up to twice
// Config.CommitTimeout. It fails when the node refuses the blob, does not answer or stays busy, and when ctx ends. For
// this node itself it does nothing.
func (r *Replicator) deliver(ctx context.Context, to member.Member, d oci.Digest, note []byte) error {
	if to.ID == r.cfg.Node {
		return nil
	}
	info, err := r.local.store.Stat(d)
	if err != nil {
		return err
	}
	forwarded, err := r.uploads.wait(ctx, d, to.ID)
	if err != nil {
		return err
	}
	if forwarded {
		r.countSent(info.Size)
		return r.peers.addNote(ctx, to, d, note)
	}
	deadline := time.Now().Add(2 * r.cfg.CommitTimeout)
	for wait, ask := minBusyWait, info.Size >= offerFrom; ; wait, ask = min(2*wait, maxBusyWait), true {
		if ask {
			have, err := r.peers.offer(ctx, to, []oci.Digest{d})
			if err != nil {
				return err
			}
			if have[d] {
				return r.peers.addNote(ctx, to, d, note)
			}
		}
		status, err := r.peers.send(ctx, to, d, nil)
		switch {
		case err != nil:
			return err
		case status == copiespb.StoreReply_STATUS_STORED:
			r.countSent(info.Size)
			return nil
		case status == copiespb.StoreReply_STATUS_PRESENT:
			return nil
		case status != copiespb.StoreReply_STATUS_BUSY || time.Now().After(deadline):
			return fmt.Errorf("%w: %s answers %s", errRefused, to.ID, status)
		}
		if err := sleep.For(ctx, wait); err != nil {
			return err
		}
	}
}

// countSent counts one copy of size bytes that was sent for a push.
func (r *Replicator) countSent(size int64) {
	r.sent.Add(1)
	r.sentBytes.Add(size)
}

// MarkUsed records that blob d is being pushed to this node, so that no collection removes an older copy meanwhile.
func (r *Replicator) MarkUsed(d oci.Digest) { r.local.markUsed(d) }

// Renew checks that blob d still has enough copies, before a repository links it again without a new push. The replica
// nodes count the blob as used now, so no garbage collection deletes it before the link is written. Renew fails with
// ErrTooFew when too few replica nodes have the blob or answer within 3 seconds.
func (r *Replicator) Renew(ctx context.Context, d oci.Digest) error {
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	return r.atReplicas(ctx, d, func(ctx context.Context, node member.Member) error { return r.renewOn(ctx, node, d) })
}

// RenewWithSize is like Renew, for a blob that this node lacks. It also fails when any replica node reports another size in bytes,
// and unless a trusted node reports this one. So members that lie can only make the call fail.
func (r *Replicator) RenewWithSize(ctx context.Context, d oci.Digest, size int64) error {
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	var differs, confirmed atomic.Bool
	ask := func(ctx context.Context, node member.Member) error {
		if node.ID == r.cfg.Node {
			return oci.ErrNotFound
		}
		have, sizes, err := r.peers.offerWithSizes(ctx, node, []oci.Digest{d})
		if err == nil && !have[d] {
			return fmt.Errorf("%s does not have %s: %w", node.ID, d, oci.ErrNotFound)
		}
		switch {
		case len(sizes) == 0:
		case sizes[0] != size:
			differs.Store(true)
		case r.trusted(node.ID):
			confirmed.Store(true)
		}
		return err
	}
	err := r.atAllReplicas(ctx, d, ask)
	if differs.Load() || err == nil && !confirmed.Load() {
		return fmt.Errorf("the replicas of %s do not confirm %d bytes", d, size)
	}
	return err
}

// renewOn marks blob d as hosted and as used now on a node, which may be this one. It fails with oci.ErrNotFound when the
// node does not have d. It also fails when the node does not answer or its disk fails.
func (r *Replicator) renewOn(ctx context.Context, node member.Member, d oci.Digest) error {
	if node.ID == r.cfg.Node {
		return r.local.keep(d, "")
	}
	have, err := r.peers.offer(ctx, node, []oci.Digest{d})
	if err == nil && !have[d] {
		err = fmt.Errorf("%s does not have %s: %w", node.ID, d, oci.ErrNotFound)
	}
	return err
}

// AddNote merges a recovery note into those beside the copies of manifest d, on all its replica nodes that are up. It
// returns when the notes are on disk, synced. It fails with ErrTooFew when too few nodes have written the note, for
// example because they have no copy of d. The notes that were written stay.
//
// The additional trusted nodes also get the note, because a recovery would prefer their old ones; see atAllReplicas.
func (r *Replicator) AddNote(ctx context.Context, d oci.Digest, note []byte) error {
	add := func(ctx context.Context, node member.Member) error {
		if node.ID != r.cfg.Node {
			return r.peers.addNote(ctx, node, d, note)
		}
		return r.local.addNote(d, "", note)
	}
	return r.atAllReplicas(ctx, d, add)
}

// atAllReplicas is like atReplicas. It also calls do for the additional trusted nodes of d, unless they are slow, and waits for them.
// Their errors do not count.
func (r *Replicator) atAllReplicas(ctx context.Context, d oci.Digest, do func(context.Context, member.Member) error) error {
	var calls sync.WaitGroup
	defer calls.Wait()
	fast, _ := r.peers.slow.split(r.additionalNodes(d, r.replicas(d, r.cfg.Copies)))
	for _, node := range fast {
		calls.Go(func() { _ = r.peers.watch(ctx, node, do) })
	}
	return r.atReplicas(ctx, d, do)
}

// additionalNodes returns the trusted nodes that are up and must keep blob d besides its replica nodes; see trustedNodes.additional.
func (r *Replicator) additionalNodes(d oci.Digest, replicas []member.Member) []member.Member {
	n, eligible := r.trusted.additional(idsOf(replicas), r.cfg.MinCopies)
	if n == 0 {
		return nil
	}
	return r.replicasAmong(d, n, eligible)
}

// atReplicas calls do for each replica node of d that is up, all at the same time, and waits for all calls. It waits for slow,
// silent and reconnecting nodes only when the others are not enough. It fails with ErrTooFew when too few calls succeed; see required.
func (r *Replicator) atReplicas(ctx context.Context, d oci.Digest, do func(context.Context, member.Member) error) error {
	fast, slow := r.peers.slow.split(r.replicas(d, r.cfg.Copies))
	errs := onEach(fast, func(node member.Member) error { return r.peers.watch(ctx, node, do) })
	for i, err := range errs {
		if mayAnswerLater(err) {
			slow = append(slow, fast[i])
		}
	}
	if succeeded(errs) < r.required() {
		errs = append(errs, r.peers.retry(ctx, slow, do)...)
	}
	return enough(succeeded(errs), r.required(), errs)
}

// succeeded returns how many of errs are nil.
func succeeded(errs []error) (n int) {
	for _, err := range errs {
		if err == nil {
			n++
		}
	}
	return n
}

// onEach calls do for each node, all at the same time, and waits for all calls. It returns their errors in the order of
// nodes.
func onEach(nodes []member.Member, do func(member.Member) error) []error {
	errs := make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, node := range nodes {
		calls.Go(func() { errs[i] = do(node) })
	}
	calls.Wait()
	return errs
}
