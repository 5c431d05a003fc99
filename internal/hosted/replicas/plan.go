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
	// serversPerCheck is the server count above which the check interval grows beyond Config.CheckInterval.
	serversPerCheck = 5
	// planDelayFactor is the ratio of the pause between plans to the time that planning took. It bounds CPU use with
	// many blobs.
	planDelayFactor = 50
	// maxPlanDelay caps the pause between plans, because a stalled host inflates the measured planning time.
	maxPlanDelay = time.Minute
	// lostAfter is how long a missing server can delay Ready, when no other server has one of the blobs.
	lostAfter = 30 * time.Second
)

// A plan lists the work for this server and counts the farm's blobs that are at risk. It is immutable.
type plan struct {
	fingerprint string // fingerprint of all inputs of the plan
	fetch       []task // blobs to fetch, ordered by fewest replicas first
	release     []task // demote to a cached blob once all of the task's servers have confirmed their replicas
	// notReady, if not nil, is the reason this server will not be ready even after fetching all planned blobs.
	notReady error

	belowCopies, lastCopy, misplaced int
	lost                             map[oci.Digest]bool
}

// A task is a blob, and the other servers that are needed to fetch or release it.
type task struct {
	digest  oci.Digest
	servers []*server
}

func (p *plan) hasWork() bool { return len(p.fetch)+len(p.release) > 0 }

// A planner uses all servers' inventories to decide which blobs to fetch or release. This server fetches a blob if:
//
//   - The blob is assigned to it. An unavailable server keeps its assignments for Config.RepairDelay, so a restart
//     does not cause rebalancing.
//   - The blob is at risk of being lost and would be assigned to this server if unavailable servers were excluded.
//   - The blob is under-replicated and this server is not ready yet. This lets a new server replace an unavailable
//     one, so that the next server can be replaced as soon as the new server is ready.
//
// This server releases a blob that is assigned to other servers once all of them have it.
type planner struct {
	cfg     Config
	isReady bool
	self    *server   // nil when the catalog does not list this server
	all     []*server // all servers in the catalog
	placed  []*server // servers eligible for placement
	usable  []*server // servers that can currently accept blobs
	wanted  int       // target number of replicas per blob
}

// newPlanner returns a planner for the catalog's servers. expected lists unavailable servers that the catalog has
// dropped but that keep their blob assignments.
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

// fingerprint returns a fingerprint of the planner's inputs at the given catalog index.
func (p *planner) fingerprint(index uint64) string {
	text := fmt.Appendln(nil, index, p.isReady, len(p.placed), p.mayReturn())
	for _, s := range p.all {
		text = fmt.Appendln(text, s.ID, s.Zone, s.PeerAddr, s.State, s.inventory.version)
	}
	return string(text)
}

// mayReturn reports whether any server became unavailable less than lostAfter ago, in which case it may just be slow.
func (p *planner) mayReturn() bool {
	return slices.ContainsFunc(p.all, func(s *server) bool {
		return !s.isLive() && time.Since(s.missingSince) < lostAfter
	})
}

// plan returns the plan for the blobs of content.
func (p *planner) plan(content Content) *plan {
	out := &plan{fingerprint: p.fingerprint(content.Index()), lost: make(map[oci.Digest]bool)}
	if p.self == nil {
		out.notReady = errors.New("the catalog does not list this server yet")
		return out
	}
	for d := range content.Digests() {
		p.planBlob(out, d)
	}
	slices.SortStableFunc(out.fetch, func(a, b task) int { return cmp.Compare(len(a.servers), len(b.servers)) })
	if len(out.lost) > 0 && p.mayReturn() {
		out.notReady = fmt.Errorf("%d hosted blobs may exist only on a server that is not responding", len(out.lost))
	}
	return out
}

// planBlob adds blob d to the tasks and counts of out.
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
	if p.self.isLeaving() { // HandOver does the work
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

// needsTemporaryReplica reports whether this server must fetch a blob assigned to other servers, given its live replica
// count.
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

// makePlans surveys the servers periodically until ctx is done, and makes a new plan when anything has changed.
func (r *Replicator) makePlans(ctx context.Context) error {
	var start catalogStart
	for {
		start.update(ctx, r.catalog)
		// Read the content first: a push stores a blob before it adds the repository link, so the inventories cannot
		// lag behind.
		content := r.catalog.Local()
		servers := r.serversFor(ctx, content)
		began := time.Now()
		isCurrent := start.catalog != "" && content.Index() >= start.index
		r.updatePlan(newPlanner(r.cfg, servers, r.roster.expectedBack(r.cfg.RepairDelay), r.ready.Load()), content,
			isCurrent)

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

// A catalogStart is the log index that this server's replica of a catalog must reach before the server can be ready.
type catalogStart struct {
	catalog string // catalog ID, or "" until the index is known
	index   uint64
}

// update fetches the index from the leader, once for each catalog.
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

// serversFor returns the servers with their inventories. While nothing is hosted, it makes no calls.
func (r *Replicator) serversFor(ctx context.Context, content Content) []*server {
	for range content.Digests() {
		return r.roster.poll(ctx)
	}
	r.roster.record(nil)
	return r.roster.servers()
}

// updatePlan recomputes the plan if its inputs have changed. It wakes executePlans whenever the plan has work, which
// also retries failed tasks.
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
