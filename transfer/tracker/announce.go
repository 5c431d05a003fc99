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
	// announceEvery is how often the announcer checks for changes of the ring and of the members.
	announceEvery = timing.MinPatience / 2
	// membersPerPause spaces out these checks in a large farm, because each costs time for every member.
	membersPerPause = 32
	// maxAnnouncing is how many members are sent announcements at once.
	maxAnnouncing = 32
	// smallFarm is the size up to which nodes also announce that they have nothing new. An owner then knows at once
	// that it has heard of all blobs. The cost grows with the square of the size, so in a larger farm an owner waits
	// for timing.Settle.
	smallFarm = 16
	// spreadPerMember spreads the announcements to a new owner over time: 10 s for 10,000 members.
	spreadPerMember = time.Millisecond
)

var (
	errOtherRing = errors.New("the peer disagrees with this node about which nodes are responsible for which blobs")
	errUnknown   = errors.New("the peer has not discovered this node yet")
)

// An announcer tells the owners of this node's blobs that this node has them. An owner gets a full announcement when it
// has restarted or has become the owner of some of these blobs, and otherwise only the changes. Each owner is notified
// independently, so that a slow one does not delay the others.
type announcer struct {
	t     *Tracker
	wake  chan struct{}
	slots chan struct{}
	group sync.WaitGroup

	mu      sync.Mutex
	clock   uint64                // counts changes
	changed map[oci.Digest]uint64 // blobs that were stored or deleted and not announced since, and when by clock
	members map[string]*recipient
}

// A recipient is a member that is sent announcements.
type recipient struct {
	informed bool      // it needs no full announcement for boot and placement
	known    digestSet // the blobs that it has heard of since it started
	busy     bool      // an announcement is in flight

	boot      string // of the member at the last attempt
	placement string // the key of the placement at the last attempt
	next      time.Time
	failed    bool // the last attempt has failed
	backoff   backoff.ExponentialBackOff
}

type digestSet map[oci.Digest]struct{}

// A placement says which live node keeps the holders of each blob: its owner, or the successor of an owner that is
// gone.
type placement struct {
	view *ring.View
	gone []string // nil while all owners are alive
}

func (t *Tracker) placement() placement {
	p := placement{view: t.parts.Members.View()}
	if slices.ContainsFunc(p.view.Owners(), t.isOtherAndGone) {
		p.gone = t.gone()
	}
	return p
}

func (p placement) owner(d oci.Digest) string { return p.view.OwnerWithout(d, p.gone...) }

func newAnnouncer(t *Tracker) *announcer {
	return &announcer{
		t: t, wake: make(chan struct{}, 1), slots: make(chan struct{}, maxAnnouncing),
		changed: make(map[oci.Digest]uint64), members: make(map[string]*recipient),
	}
}

// blobChanged records that a blob was stored or deleted, and wakes run, which announces it to the blob's owner.
func (a *announcer) blobChanged(d oci.Digest) {
	a.mu.Lock()
	a.clock++
	a.changed[d] = a.clock
	a.mu.Unlock()
	chans.Notify(a.wake)
}

// run sends announcements until ctx is done, and returns when all have ended.
func (a *announcer) run(ctx context.Context) {
	defer a.group.Wait()
	for {
		a.round(ctx)
		pause := announceEvery * time.Duration(1+a.t.parts.Members.View().Len()/membersPerPause)
		select {
		case <-ctx.Done():
			return
		case <-time.After(min(pause, timing.Heartbeat)):
		case <-a.wake:
		}
	}
}

// A message is what one member is sent now: everything or only the changes.
type message struct {
	to        member.Member
	ringHash  uint64
	placement string // changes when any blob gets another owner
	farmSize  int
	changes   map[oci.Digest]uint64
	inventory func() map[string]*inventoryDigests // what this node has, by owner

	full  bool      // set by begin
	retry bool      // set by begin: the last attempt has failed
	known digestSet // set by begin to that of the recipient; send updates it
	err   error
}

// round starts an announcement to each member that needs one, and does not wait for it. It also deletes outdated
// records of holders, claims and members.
func (a *announcer) round(ctx context.Context) {
	p := a.t.placement()
	a.t.holders.prune(p, a.t.parts.Members.Lookup)
	a.t.claims.expire()
	owners := p.view.Owners(p.gone...)
	all := message{
		ringHash: p.view.Hash(), farmSize: p.view.Len(),
		placement: strconv.FormatUint(p.view.Hash(), 16) + strings.Join(owners, " "),
		inventory: sync.OnceValue(func() map[string]*inventoryDigests { return a.takeInventory(p) }),
	}
	changes := a.pending(p)
	others := a.recipients(p.view, owners)
	for _, to := range others {
		m := new(all)
		m.to, m.changes = to, changes[to.ID]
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

// recipients returns the other live owners. In a small farm it returns all other live members, so that all compare
// their rings.
func (a *announcer) recipients(view *ring.View, owners []string) []member.Member {
	if view.Len() <= smallFarm {
		// A node that joins a large farm has its members before it has their ring.
		if others := a.t.parts.Members.Others(); len(others) <= smallFarm {
			return others
		}
	}
	members := make([]member.Member, 0, len(owners))
	for _, id := range owners {
		if m, ok := a.t.parts.Members.Lookup(id); ok && id != a.t.cfg.Self.ID {
			members = append(members, m)
		}
	}
	return members
}

// pending returns the changed blobs that were not announced yet, by their owner. The value of a blob is the number of
// its last change. Changes of blobs that this node owns itself are deleted.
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

// begin reports whether the announcement m must be sent now, and marks its recipient as busy if so. It sets m.full when
// the recipient needs all blobs and not only the changes.
func (a *announcer) begin(m *message) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.members[m.to.ID]
	if r == nil {
		r = &recipient{
			backoff: backoff.ExponentialBackOff{
				InitialInterval: announceEvery, Multiplier: 2, MaxInterval: timing.MaxPatience,
			},
		}
		a.members[m.to.ID] = r
	}
	if r.boot != m.to.BootID || r.placement != m.placement {
		if r.boot != m.to.BootID || r.known == nil {
			r.known = digestSet{}
		}
		r.boot, r.placement = m.to.BootID, m.placement
		r.informed = false // even if an earlier ring returns: changes have gone to other owners meanwhile
		r.failed, r.next = false, time.Time{}
		r.backoff.Reset()
		if m.farmSize > smallFarm {
			r.next = time.Now().Add(rand.N(time.Duration(m.farmSize) * spreadPerMember))
		}
	}
	m.full, m.retry, m.known = !r.informed, r.failed, r.known
	hasNews := m.full || len(m.changes) > 0
	if r.busy || !hasNews || time.Now().Before(r.next) {
		return false
	}
	r.busy = true
	return true
}

// end records the result of a message. After success its changes need not be sent again. After an error the member is
// tried again later.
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
		r.informed = true
	}
	for d, at := range m.changes {
		if a.changed[d] == at {
			delete(a.changed, d)
		}
	}
}

// forget deletes the records of nodes that are not in others, except while a message to them is in flight.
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

// inventoryDigests are the blobs of one owner that this node has.
type inventoryDigests struct{ whole, parts []oci.Digest }

// takeInventory returns the digests of all blobs on this node, whole and partial, by their owner. For each owner it
// returns at most maxAnnounced partial ones.
func (a *announcer) takeInventory(p placement) map[string]*inventoryDigests {
	out := make(map[string]*inventoryDigests)
	of := func(d oci.Digest) *inventoryDigests {
		owner := p.owner(d)
		if out[owner] == nil {
			out[owner] = &inventoryDigests{}
		}
		return out[owner]
	}
	// Parts first: a blob that becomes whole in between must not be missed.
	for _, d := range a.t.partialBlobs() {
		if i := of(d); len(i.parts) < maxAnnounced {
			i.parts = append(i.parts, d)
		}
	}
	a.t.parts.Store.Each(func(d oci.Digest, _ int64) bool {
		i := of(d)
		i.whole = append(i.whole, d)
		return true
	})
	return out
}

// send tells a member which blobs that it owns are on this node: all of them when m.full is true, and otherwise the
// changes.
func (a *announcer) send(ctx context.Context, m *message) error {
	if !m.full {
		return a.sendChanges(ctx, m)
	}
	i := m.inventory()[m.to.ID]
	if i == nil {
		i = &inventoryDigests{}
	}
	all := slices.Concat(i.whole, i.parts)
	isNew := func(d oci.Digest) bool { _, known := m.known[d]; return !known }
	if m.farmSize <= smallFarm || len(m.changes) > 0 || slices.ContainsFunc(all, isNew) {
		if err := a.sendInventory(ctx, m, i); err != nil {
			return err
		}
	}
	clear(m.known) // the owner forgets the blobs that it no longer owns
	for _, d := range all {
		m.known[d] = struct{}{}
	}
	return nil
}

// sendInventory sends a full announcement of i to a member, in batches of at most maxAnnounced digests.
func (a *announcer) sendInventory(ctx context.Context, m *message, i *inventoryDigests) error {
	if m.retry { // first check whether the rings agree by now
		if err := a.call(ctx, m, &trackerpb.AnnounceRequest{First: true}); err != nil {
			return err
		}
	}
	digests := oci.Strings(i.whole)
	for first := true; ; first = false {
		q := &trackerpb.AnnounceRequest{Digests: digests[:min(len(digests), maxAnnounced)], First: first}
		digests = digests[len(q.GetDigests()):]
		if len(digests) == 0 {
			q.Last, q.Partial = true, oci.Strings(i.parts)
			return a.call(ctx, m, q)
		}
		if err := a.call(ctx, m, q); err != nil {
			return err
		}
	}
}

// sendChanges tells a member which blobs in m.changes are in this node's store now and which are not. A member with
// another ring stores them anyway.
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
		if err := a.call(ctx, m, q); err != nil && !errors.Is(err, errOtherRing) {
			clear(m.known)
			return err
		}
	}
	return nil
}

// call sends one message. errOtherRing means that the member has stored the digests but uses another ring. errUnknown
// means that it has ignored them, because it does not know this node yet.
func (a *announcer) call(ctx context.Context, m *message, q *trackerpb.AnnounceRequest) error {
	c, err := a.t.client(m.to)
	if err != nil {
		return err
	}
	self := a.t.cfg.Self
	q.Node, q.Boot, q.RingHash = self.ID, self.BootID, m.ringHash
	ctx, cancel := context.WithTimeout(ctx, timing.Silence)
	defer cancel()
	r, err := c.Announce(ctx, q)
	switch {
	case err != nil:
		return err
	case r.GetRingHash() == 0:
		return errUnknown
	case r.GetRingHash() != m.ringHash:
		return errOtherRing
	}
	return nil
}
