package tracker

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
)

const (
	// announceEvery is how often the announcer looks for changes of the ring and of the members, and how long it waits
	// before it tries a failed announcement again.
	announceEvery = 500 * time.Millisecond
	// messageTimeout limits one message, and memberTimeout all messages to one member.
	messageTimeout, memberTimeout = 3 * time.Second, 15 * time.Second
	// slowestRetry is the longest pause before a failed announcement is tried again.
	slowestRetry = 15 * time.Second
	// maxAnnouncing is how many members are sent announcements at once.
	maxAnnouncing = 32
)

var (
	errOtherRing = errors.New("the member has another ring")
	errUnknown   = errors.New("the member does not know this node")
)

// An announcer tells the owners of this node's blobs that this node has them. A member gets a full announcement when the
// ring or its boot id has changed, and otherwise only the changes. Each member is told on its own, so that a slow one delays
// no other.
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
	informed life // for which it got its last full announcement
	busy     bool // an announcement is on its way

	trying life // for which the next attempt is; for a new one there is no pause
	next   time.Time
	wait   time.Duration // the last pause after an error; 0 when there was none
}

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
	select {
	case a.wake <- struct{}{}:
	default:
	}
}

// run sends announcements until ctx is done, and returns when all have ended.
func (a *announcer) run(ctx context.Context) {
	defer a.group.Wait()
	tick := time.NewTicker(announceEvery)
	defer tick.Stop()
	for {
		a.round(ctx)
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-a.wake:
		}
	}
}

// A message is what one member is sent now: everything or only the changes.
type message struct {
	to        member.Member
	ringHash  uint64
	full      bool
	retry     bool                                // the last attempt has failed
	changes   map[oci.Digest]uint64               // without full
	inventory func() map[string]*inventoryDigests // with full: what this node has, by owner
	err       error
}

// round starts an announcement to each member that needs one, and does not wait for it. It also deletes outdated records of
// holders, claims and members.
func (a *announcer) round(ctx context.Context) {
	view, others := a.t.parts.Members.View(), a.t.parts.Members.Others()
	a.t.holders.prune(view)
	a.t.claims.expire()
	changes := a.pending(view)
	inventory := sync.OnceValue(func() map[string]*inventoryDigests { return a.takeInventory(view) })
	for _, to := range others {
		m := &message{to: to, ringHash: view.Hash(), changes: changes[to.ID], inventory: inventory}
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

// pending returns the changed blobs that were not announced yet, by their owner. The value of a blob is the number of its
// last change. Changes of blobs that this node owns itself are deleted.
func (a *announcer) pending(view *ring.View) map[string]map[oci.Digest]uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	out := make(map[string]map[oci.Digest]uint64)
	for d, at := range a.changed {
		owner := view.Owner(d)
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

// begin reports whether the announcement m must be sent now, and marks its recipient as busy if so. It sets m.full when the
// recipient needs all blobs and not only the changes.
func (a *announcer) begin(m *message) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.members[m.to.ID]
	if r == nil {
		r = &recipient{}
		a.members[m.to.ID] = r
	}
	now := life{m.to.BootID, m.ringHash}
	if r.trying != now {
		r.trying, r.wait, r.next = now, 0, time.Time{}
		r.informed = life{} // also if an earlier ring returns: changes have gone to other owners meanwhile
	}
	m.full, m.retry = r.informed != now, r.wait > 0
	hasNews := m.full || len(m.changes) > 0
	if r.busy || !hasNews || time.Now().Before(r.next) {
		return false
	}
	r.busy = true
	return true
}

// end records the result of a message. After success its changes need not be sent again. After an error the member is tried
// again later; the pause doubles up to slowestRetry.
func (a *announcer) end(ctx context.Context, m *message) {
	if m.err != nil && ctx.Err() == nil {
		a.t.log.Debug("blobs not announced", slog.String("peer", m.to.ID), slog.Any("error", m.err))
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.members[m.to.ID]
	r.busy = false
	if m.err != nil {
		r.wait = min(max(2*r.wait, announceEvery), slowestRetry)
		r.next = time.Now().Add(r.wait)
		return
	}
	r.wait = 0
	if m.full {
		r.informed = life{m.to.BootID, m.ringHash}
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
	if len(a.members) <= len(others) {
		return
	}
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
type inventoryDigests struct{ whole, parts []string }

// takeInventory returns the digests of all blobs on this node, whole and partial, by their owner. For each owner it returns
// at most maxAnnounced partial ones.
func (a *announcer) takeInventory(view *ring.View) map[string]*inventoryDigests {
	out := make(map[string]*inventoryDigests)
	of := func(d oci.Digest) *inventoryDigests {
		owner := view.Owner(d)
		if out[owner] == nil {
			out[owner] = &inventoryDigests{}
		}
		return out[owner]
	}
	// Parts first: a blob that becomes whole in between must not be missed.
	for _, d := range a.t.partialBlobs() {
		if i := of(d); len(i.parts) < maxAnnounced {
			i.parts = append(i.parts, d.String())
		}
	}
	a.t.parts.Store.Each(func(d oci.Digest, _ int64) bool {
		i := of(d)
		i.whole = append(i.whole, d.String())
		return true
	})
	return out
}

// send tells a member which blobs that it owns are on this node: all of them when m.full is true, and otherwise the changes.
func (a *announcer) send(ctx context.Context, m *message) error {
	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	if !m.full {
		return a.sendChanges(ctx, m)
	}
	if m.retry { // ask first whether the rings agree by now
		if err := a.call(ctx, m, &trackerpb.AnnounceRequest{First: true}); err != nil {
			return err
		}
	}
	i := m.inventory()[m.to.ID]
	if i == nil {
		i = &inventoryDigests{}
	}
	digests := i.whole
	for first := true; ; first = false {
		q := &trackerpb.AnnounceRequest{Digests: digests[:min(len(digests), maxAnnounced)], First: first}
		digests = digests[len(q.GetDigests()):]
		if len(digests) == 0 {
			q.Last, q.Partial = true, i.parts
			return a.call(ctx, m, q)
		}
		if err := a.call(ctx, m, q); err != nil {
			return err
		}
	}
}

// sendChanges tells a member which blobs in m.changes are in this node's store now and which are not. A member with another
// ring has stored them all the same.
func (a *announcer) sendChanges(ctx context.Context, m *message) error {
	for batch := range slices.Chunk(slices.Collect(maps.Keys(m.changes)), maxAnnounced) {
		q := &trackerpb.AnnounceRequest{}
		for _, d := range batch {
			if a.t.isStored(d) {
				q.Digests = append(q.Digests, d.String())
			} else {
				q.Dropped = append(q.Dropped, d.String())
			}
		}
		if err := a.call(ctx, m, q); err != nil && !errors.Is(err, errOtherRing) {
			return err
		}
	}
	return nil
}

// call sends one message. errOtherRing means that the member has stored the digests but uses another ring. errUnknown means
// that it has ignored them, because it does not know this node yet.
func (a *announcer) call(ctx context.Context, m *message, q *trackerpb.AnnounceRequest) error {
	c, err := a.t.client(m.to)
	if err != nil {
		return err
	}
	self := a.t.cfg.Self
	q.Node, q.Boot, q.RingHash = self.ID, self.BootID, m.ringHash
	ctx, cancel := context.WithTimeout(ctx, messageTimeout)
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
