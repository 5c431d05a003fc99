package replicas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// serversPerCheck scales the check interval with the size of the farm. The interval is one Config.CheckInterval for
	// every serversPerCheck servers, rounding up.
	serversPerCheck = 5
	// planDelayFactor limits the CPU time spent on planning. After computing a plan, the server waits at least this
	// many times as long as the computation took, up to maxPlanDelay.
	planDelayFactor = 50
	// maxPlanDelay caps the pause between plans, because a stalled host inflates the measured planning time.
	maxPlanDelay = time.Minute
	// lostAfter is how long Ready waits for an unresponsive server that may hold the only replica of a blob.
	lostAfter = 30 * time.Second
)

// A plan lists the work for this server and counts the farm's blobs that are at risk. It is immutable.
type plan struct {
	fingerprint string // identifies the inputs used to compute the plan
	fetch       []task // blobs to fetch; those with the fewest replicas come first
	release     []task // blobs to demote once their assigned servers confirm their replicas
	// notReady is nil if this server will be ready once it has fetched the planned blobs. Otherwise it describes what
	// else the server is waiting for.
	notReady error

	belowCopies, lastCopy, misplaced int
	lost                             map[oci.Digest]bool
	// missing is like lost, but for the blobs of deleted images. That is no fault, because backups omit them.
	missing map[oci.Digest]bool
}

// A task is a blob to fetch or release. For a fetch, servers lists the possible sources. For a release, it lists the
// servers that must confirm their replicas first.
type task struct {
	digest  oci.Digest
	servers []*server
}

func (p *plan) hasWork() bool { return len(p.fetch)+len(p.release) > 0 }

// A planner uses all servers' inventories to decide which blobs to fetch or release. This server fetches a blob in any
// of these cases:
//
//   - The blob is assigned to this server. Unavailable servers keep their assignments for Config.RepairDelay, so that a
//     restart does not cause rebalancing.
//   - The blob is at risk of being lost, and this server is next in line to store it.
//   - The blob is under-replicated and this server is not ready yet. A new server therefore restores redundancy before
//     it becomes ready, so that the next server can then be replaced safely.
//
// This server releases a surplus replica once all of the assigned servers have the blob.
type planner struct {
	cfg     Config
	isReady bool
	self    *server   // nil when the catalog does not list this server
	all     []*server // all servers in the catalog
	placed  []*server // servers eligible for placement
	usable  []*server // servers that can currently accept blobs
	wanted  int       // target number of replicas per blob
}

// newPlanner returns a planner for the given servers. The expected argument lists servers that were removed from the
// catalog but may return. They keep their blob assignments.
func newPlanner(cfg Config, servers, expected []*server, isReady bool) *planner {
	p := &planner{cfg: cfg, isReady: isReady, all: servers, usable: filter(servers, (*server).isUsable)}

	staying := filter(servers, func(s *server) bool { return !s.isLeaving() })
	p.placed = filter(staying, func(s *server) bool {
		return s.isLive() || time.Since(s.missingSince) < cfg.RepairDelay
	})
	p.placed = append(p.placed, expected...)
	p.wanted = min(cfg.Copies, len(staying))

	if i := slices.IndexFunc(servers, func(s *server) bool { return s.isSelf }); i >= 0 {
		p.self = servers[i]
	}

	return p
}

func (p *planner) fingerprint(index uint64) string {
	text := fmt.Appendln(nil, index, p.isReady, len(p.placed), p.mayReturn())
	for _, s := range p.all {
		text = fmt.Appendln(text, s.ID, s.Zone, s.PeerAddr, s.State, s.inventory.version)
	}
	return string(text)
}

// mayReturn reports whether any server has been unavailable for less than lostAfter. Such a server may just be slow.
func (p *planner) mayReturn() bool {
	return slices.ContainsFunc(p.all, func(s *server) bool {
		return !s.isLive() && time.Since(s.missingSince) < lostAfter
	})
}

func (p *planner) plan(content Content) *plan {
	out := &plan{
		fingerprint: p.fingerprint(content.Index()),
		lost:        make(map[oci.Digest]bool),
		missing:     make(map[oci.Digest]bool),
	}
	if p.self == nil {
		out.notReady = errors.New("the catalog does not list this server yet")
		return out
	}

	for d := range content.Digests() {
		p.planBlob(out, d)
	}
	for d := range content.Kept() {
		blob := keyOf(d)
		if slices.ContainsFunc(p.all, func(s *server) bool { return s.has(blob) }) {
			p.planBlob(out, d)
		} else {
			out.missing[d] = true
		}
	}
	slices.SortStableFunc(out.fetch, func(a, b task) int { return cmp.Compare(len(a.servers), len(b.servers)) })

	if len(out.lost) > 0 && p.mayReturn() {
		out.notReady = fmt.Errorf("%d hosted blobs may exist only on a server that is not responding", len(out.lost))
	}

	return out
}

func (p *planner) planBlob(out *plan, d oci.Digest) {
	blob := keyOf(d)
	hasBlob := func(s *server) bool { return s.has(blob) }
	sources := filter(p.all, hasBlob)
	replicas := len(filter(sources, (*server).isUsable))

	if replicas < p.wanted {
		out.belowCopies++
	}
	if len(sources) == 0 {
		out.lost[d] = true
		return
	}
	if replicas <= 1 && p.wanted > 1 {
		out.lastCopy++
	}
	if p.self.isLeaving() { // HandOver moves a draining server's blobs
		return
	}

	assigned := place(blob, p.placed, p.cfg.Copies)
	belongsHere := slices.Contains(assigned, p.self)
	if !hasBlob(p.self) {
		if belongsHere || p.needsTemporaryReplica(blob, replicas) {
			out.fetch = append(out.fetch, task{d, sources})
		}
		return
	}
	if belongsHere {
		return
	}

	out.misplaced++
	if p.isReady && len(filter(assigned, hasBlob)) == p.cfg.Copies {
		out.release = append(out.release, task{d, assigned})
	}
}

// needsTemporaryReplica reports whether this server must fetch a blob that is assigned to other servers, given the
// blob's number of live replicas.
func (p *planner) needsTemporaryReplica(blob key, replicas int) bool {
	if replicas >= p.cfg.Copies {
		return false
	}
	if !p.isReady {
		return true
	}
	isAtRisk := replicas < max(2, p.cfg.MinCopies)
	return isAtRisk && slices.Contains(place(blob, p.usable, p.cfg.Copies), p.self)
}

// makePlans polls the servers periodically and updates the plan when anything has changed. It runs until ctx is done.
func (r *Replicator) makePlans(ctx context.Context) error {
	var start catalogStart
	for {
		start.update(ctx, r.catalog)

		// Read the catalog before the inventories. A push stores a blob before it adds the repository link, so this
		// order prevents a new blob from appearing to be missing.
		content := r.catalog.Local()
		servers := r.serversFor(ctx, content)

		began := time.Now()
		isCurrent := start.catalog != "" && content.Index() >= start.index
		r.updatePlan(newPlanner(r.cfg, servers, r.roster.expectedBack(r.cfg.RepairDelay), r.ready.Load()), content,
			isCurrent)
		r.local.store.EachQuarantined(func(oci.Digest, int64) bool {
			chans.Notify(r.damaged)
			return false
		})

		delay := r.cfg.CheckInterval * time.Duration(1+(len(servers)-1)/serversPerCheck)
		if !r.ready.Load() {
			delay = r.cfg.CheckInterval / 4
		}
		delay = max(delay, min(planDelayFactor*time.Since(began), maxPlanDelay))
		if err := sleep.For(ctx, delay); err != nil {
			return err
		}
	}
}

// A catalogStart holds the log index that the local catalog replica must reach before this server is ready.
type catalogStart struct {
	catalog string // catalog ID, or "" until the index is known
	index   uint64
}

// update fetches the leader's latest log index if the catalog ID has changed since the last successful call.
func (s *catalogStart) update(ctx context.Context, c Catalog) {
	id := c.ID()
	if id == s.catalog {
		return
	}
	*s = catalogStart{}
	if index, err := c.Index(ctx); err == nil {
		*s = catalogStart{id, index}
	}
}

// serversFor polls the servers and returns them with their inventories. It skips the poll if the catalog has no blobs.
func (r *Replicator) serversFor(ctx context.Context, content Content) []*server {
	for range content.Digests() {
		return r.roster.poll(ctx)
	}
	for range content.Kept() {
		return r.roster.poll(ctx)
	}
	r.roster.record(nil)
	return r.roster.servers()
}

// updatePlan recomputes the plan if its inputs have changed. It wakes executePlans whenever the plan has work, even if
// the plan is unchanged, so that failed tasks are retried.
func (r *Replicator) updatePlan(planner *planner, content Content, isCurrent bool) {
	p := r.plan.Load()
	if p.fingerprint != planner.fingerprint(content.Index()) || !r.ready.Load() {
		p = planner.plan(content)
		if !isCurrent {
			p.notReady = errors.New("this server does not have the latest catalog yet")
		}
		r.plan.Store(p)
	}

	if p.hasWork() || !r.ready.Load() {
		chans.Notify(r.planned)
	}
}
