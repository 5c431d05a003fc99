package tracker

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
)

const (
	// announceInterval is the interval between checks for ring and membership changes.
	announceInterval = timing.MinHedgeDelay / 2
	// membersPerInterval scales announceInterval with the farm's size, because each check visits every member. The
	// interval is multiplied by 1 + members/membersPerInterval, up to timing.Heartbeat.
	membersPerInterval = 32
	// maxAnnouncing limits the number of concurrent announcements.
	maxAnnouncing = 32
	// smallFarm is the largest number of members for which a farm counts as small. In a small farm, nodes send
	// announcements even if they have nothing to report, so an owner knows that its records are complete once it has
	// heard from every member. The number of messages grows quadratically, so owners in larger farms wait for
	// timing.Settle instead.
	smallFarm = 16
	// jitterPerMember, multiplied by the farm's size, is the maximum random delay before announcing to a new owner. The
	// delay avoids flooding the owner.
	jitterPerMember = time.Millisecond
)

var (
	errRingMismatch = errors.New("the peer disagrees with this node about which nodes are responsible for which blobs")
	errUnknown      = errors.New("the peer has not discovered this node yet")
)

// An announcer reports each local blob to that blob's owner. It normally sends only changes. An owner receives a full
// announcement if it has restarted or has taken over some of the blobs. Each owner is notified independently, so that a
// slow owner does not delay the others.
type announcer struct {
	t     *Tracker
	wake  chan struct{}
	slots chan struct{}
	group sync.WaitGroup

	mu      sync.Mutex
	clock   uint64                // incremented on every change
	changed map[oci.Digest]uint64 // clock value of each blob's latest unannounced change
	members map[string]*recipient
}

// A recipient holds the announcement state for one member.
type recipient struct {
	synced bool      // the member needs no full announcement
	known  digestSet // blobs announced to the member since it last restarted
	busy   bool      // an announcement is in flight

	boot      string // member's boot ID at the last attempt
	placement string // message.placement at the last attempt
	next      time.Time
	failed    bool // the last attempt failed
	backoff   backoff.ExponentialBackOff
}

type digestSet map[oci.Digest]struct{}

// A placement determines which live node tracks each blob's holders: the owner, or its successor if the owner is down.
type placement struct {
	view *ring.View
	gone []string // dead members; nil while all owners are alive
}

func (t *Tracker) placement() placement {
	p := placement{view: t.deps.Members.View()}
	if slices.ContainsFunc(p.view.Owners(), t.isGonePeer) {
		p.gone = t.gone()
	}
	return p
}

func (p placement) owner(d oci.Digest) string { return p.view.OwnerWithout(d, p.gone...) }

func newAnnouncer(t *Tracker) *announcer {
	return &announcer{
		t:       t,
		wake:    make(chan struct{}, 1),
		slots:   make(chan struct{}, maxAnnouncing),
		changed: make(map[oci.Digest]uint64),
		members: make(map[string]*recipient),
	}
}

// blobChanged records that a blob was stored or deleted, and wakes the run loop to announce the change.
func (a *announcer) blobChanged(d oci.Digest) {
	a.mu.Lock()
	a.clock++
	a.changed[d] = a.clock
	a.mu.Unlock()
	chans.Notify(a.wake)
}

// run sends announcements until ctx is done, then waits for any that are in flight.
func (a *announcer) run(ctx context.Context) {
	defer a.group.Wait()
	for {
		a.round(ctx)

		delay := announceInterval * time.Duration(1+a.t.deps.Members.View().Len()/membersPerInterval)
		select {
		case <-ctx.Done():
			return
		case <-time.After(min(delay, timing.Heartbeat)):
		case <-a.wake:
		}
	}
}

// A message is a full or incremental announcement to one member.
type message struct {
	to        member.Member
	ringHash  uint64
	placement string // changes whenever any blob's owner changes
	farmSize  int
	changes   map[oci.Digest]uint64
	inventory func() map[string]*inventoryDigests // local blobs, grouped by owner

	full  bool      // send all blobs, not just changes; set by begin
	retry bool      // the last attempt failed; set by begin
	known digestSet // set by begin to recipient.known; updated by send
	err   error
}

// round starts a background announcement to each member that needs one. It also deletes outdated records of holders,
// claims and members.
func (a *announcer) round(ctx context.Context) {
	p := a.t.placement()
	a.t.holders.prune(p, a.t.deps.Members.Lookup)
	a.t.claims.expire()

	owners := p.view.Owners(p.gone...)
	all := message{
		ringHash:  p.view.Hash(),
		farmSize:  p.view.Len(),
		placement: strconv.FormatUint(p.view.Hash(), 16) + strings.Join(owners, " "),
		inventory: sync.OnceValue(func() map[string]*inventoryDigests { return a.takeInventory(p) }),
	}

	changes := a.pending(p)
	others := a.recipients(p.view, owners)
	for _, to := range others {
		m := new(all)
		m.to = to
		m.changes = changes[to.ID]
		if !a.begin(m) {
			continue
		}

		a.group.Go(func() {
			select {
			case a.slots <- struct{}{}:
				m.err = a.send(ctx, m)
				<-a.slots
			case <-ctx.Done():
				m.err = ctx.Err()
			}
			a.end(ctx, m)
		})
	}

	a.forget(others)
}

// recipients returns the members to send announcements to, normally the other live owners. In a small farm it returns
// all other live members. Announcements also exchange ring hashes, so any two nodes can then detect that their rings
// differ.
func (a *announcer) recipients(view *ring.View, owners []string) []member.Member {
	if view.Len() <= smallFarm {
		// While a node is joining a large farm, its ring may still be small, so also check the member count.
		if others := a.t.deps.Members.Others(); len(others) <= smallFarm {
			return others
		}
	}

	members := make([]member.Member, 0, len(owners))
	for _, id := range owners {
		if m, ok := a.t.deps.Members.Lookup(id); ok && id != a.t.cfg.Self.ID {
			members = append(members, m)
		}
	}
	return members
}

// pending returns the unannounced changes and their clock values, grouped by owner. It discards changes to blobs that
// this node owns.
func (a *announcer) pending(p placement) map[string]map[oci.Digest]uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	out := make(map[string]map[oci.Digest]uint64)
	for d, at := range a.changed {
		owner := p.owner(d)
		if owner == a.t.cfg.Self.ID || owner == "" {
			delete(a.changed, d)
			continue
		}

		if out[owner] == nil {
			out[owner] = make(map[oci.Digest]uint64)
		}
		out[owner][d] = at
	}

	return out
}

// begin reports whether m should be sent now and, if so, marks its recipient as busy. It sets m.full if the recipient
// needs a full announcement.
func (a *announcer) begin(m *message) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.members[m.to.ID]
	if r == nil {
		r = &recipient{
			backoff: backoff.ExponentialBackOff{
				InitialInterval: announceInterval,
				Multiplier:      2,
				MaxInterval:     timing.MaxHedgeDelay,
			},
		}
		a.members[m.to.ID] = r
	}

	if r.boot != m.to.BootID || r.placement != m.placement {
		if r.boot != m.to.BootID || r.known == nil {
			r.known = digestSet{}
		}
		r.boot = m.to.BootID
		r.placement = m.placement
		r.synced = false // resend everything: the member may have missed updates, even if the ring changes back
		r.failed = false
		r.next = time.Time{}
		r.backoff.Reset()
		if m.farmSize > smallFarm {
			r.next = time.Now().Add(rand.N(time.Duration(m.farmSize) * jitterPerMember))
		}
	}

	m.full = !r.synced
	m.retry = r.failed
	m.known = r.known
	hasUpdates := m.full || len(m.changes) > 0
	if r.busy || !hasUpdates || time.Now().Before(r.next) {
		return false
	}

	r.busy = true
	return true
}

// end records the result of sending m. It clears the announced changes on success and schedules a retry on failure.
func (a *announcer) end(ctx context.Context, m *message) {
	if m.err != nil && ctx.Err() == nil {
		a.t.log.Debug("cannot announce blobs", slog.String("peer", m.to.ID), slog.Any("error", m.err))
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.members[m.to.ID]
	r.busy = false
	r.failed = m.err != nil
	if r.failed {
		r.next = time.Now().Add(r.backoff.NextBackOff())
		return
	}

	r.backoff.Reset()
	if r.boot == m.to.BootID && r.placement == m.placement {
		r.synced = true
	}

	for d, at := range m.changes {
		if a.changed[d] == at {
			delete(a.changed, d)
		}
	}
}

// forget deletes the state of idle recipients that are not in the given list.
func (a *announcer) forget(others []member.Member) {
	a.mu.Lock()
	defer a.mu.Unlock()
	alive := make(map[string]bool, len(others))
	for _, m := range others {
		alive[m.ID] = true
	}

	for id, r := range a.members {
		if !alive[id] && !r.busy {
			delete(a.members, id)
		}
	}
}

// inventoryDigests lists the local blobs that belong to one owner.
type inventoryDigests struct{ whole, partial []oci.Digest }

// takeInventory returns all local blobs, grouped by owner, with at most maxAnnounced partial blobs per owner.
func (a *announcer) takeInventory(p placement) map[string]*inventoryDigests {
	out := make(map[string]*inventoryDigests)
	of := func(d oci.Digest) *inventoryDigests {
		owner := p.owner(d)
		if out[owner] == nil {
			out[owner] = &inventoryDigests{}
		}
		return out[owner]
	}

	// List partial blobs first, so that a blob that completes concurrently is not missed.
	for _, d := range a.t.partialBlobs() {
		if i := of(d); len(i.partial) < maxAnnounced {
			i.partial = append(i.partial, d)
		}
	}

	a.t.deps.Store.Each(func(d oci.Digest, _ int64) bool {
		i := of(d)
		i.whole = append(i.whole, d)
		return true
	})

	return out
}

// send announces the local blobs owned by m.to: all of them if m.full is set, and otherwise only the changes.
func (a *announcer) send(ctx context.Context, m *message) error {
	if !m.full {
		return a.sendChanges(ctx, m)
	}

	i := m.inventory()[m.to.ID]
	if i == nil {
		i = &inventoryDigests{}
	}

	all := slices.Concat(i.whole, i.partial)
	isNew := func(d oci.Digest) bool { _, known := m.known[d]; return !known }
	if m.farmSize <= smallFarm || len(m.changes) > 0 || slices.ContainsFunc(all, isNew) {
		if err := a.sendInventory(ctx, m, i); err != nil {
			return err
		}
	}

	clear(m.known) // the recipient drops blobs that it no longer owns
	for _, d := range all {
		m.known[d] = struct{}{}
	}
	return nil
}

// sendInventory sends a full announcement to a member, in batches of at most maxAnnounced digests.
func (a *announcer) sendInventory(ctx context.Context, m *message, i *inventoryDigests) error {
	if m.retry { // check that the rings match before resending everything
		if err := a.call(ctx, m, &trackerpb.AnnounceRequest{First: true}); err != nil {
			return err
		}
	}

	digests := oci.Strings(i.whole)
	for first := true; ; first = false {
		q := &trackerpb.AnnounceRequest{Digests: digests[:min(len(digests), maxAnnounced)], First: first}
		digests = digests[len(q.GetDigests()):]
		if len(digests) == 0 {
			q.Last = true
			q.Partial = oci.Strings(i.partial)
			return a.call(ctx, m, q)
		}
		if err := a.call(ctx, m, q); err != nil {
			return err
		}
	}
}

// sendChanges announces whether each blob in m.changes is now stored or deleted. The recipient records the changes even
// if its ring differs.
func (a *announcer) sendChanges(ctx context.Context, m *message) error {
	for batch := range slices.Chunk(slices.Collect(maps.Keys(m.changes)), maxAnnounced) {
		q := &trackerpb.AnnounceRequest{}
		for _, d := range batch {
			if a.t.isStored(d) {
				q.Digests = append(q.Digests, d.String())
				m.known[d] = struct{}{}
			} else {
				delete(m.known, d)
				q.Dropped = append(q.Dropped, d.String())
			}
		}

		if err := a.call(ctx, m, q); err != nil && !errors.Is(err, errRingMismatch) {
			clear(m.known)
			return err
		}
	}

	return nil
}

// call sends one Announce RPC. It returns errRingMismatch if the recipient recorded the digests but uses a different
// ring. It returns errUnknown if the recipient ignored them because it has not discovered this node yet.
func (a *announcer) call(ctx context.Context, m *message, q *trackerpb.AnnounceRequest) error {
	c, err := a.t.client(m.to)
	if err != nil {
		return err
	}

	self := a.t.cfg.Self
	q.Node = self.ID
	q.Boot = self.BootID
	q.RingHash = m.ringHash

	ctx, cancel := context.WithTimeout(ctx, timing.IdleTimeout)
	defer cancel()
	r, err := c.Announce(ctx, q)
	switch {
	case err != nil:
		return err
	case r.GetRingHash() == 0:
		return errUnknown
	case r.GetRingHash() != m.ringHash:
		return errRingMismatch
	}

	return nil
}
