package node

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/ring"
)

// A starting node delays pulls until it has joined the farm. Pulling earlier would download content from the upstream
// that other nodes may already have.
const (
	// joinTimeout is how long pulls are delayed if the seed nodes are unreachable or reject this node. If they are
	// merely slow, timing.JoinWait applies instead.
	joinTimeout       = 3 * time.Second
	joinCheckInterval = 250 * time.Millisecond
)

// A directory tracks the farm's members and recomputes the ring whenever gossip reports a membership change. It is safe
// for concurrent use.
type directory struct {
	gossip *gossip.Gossip
	log    *slog.Logger
	// isEnrolling reports whether this node is waiting for a reachable host to respond to its certificate request.
	isEnrolling func() bool
	onChange    []func()

	view      atomic.Pointer[ring.View]
	joined    chan struct{} // closed when this node has joined or stops waiting to join
	closeOnce sync.Once

	updating sync.Mutex // serializes update
	builder  *ring.Builder

	othersMu      sync.Mutex
	others        []member.Member
	othersVersion uint64 // gossip.Version when the others field was computed
}

func newDirectory(g *gossip.Gossip, isEnrolling func() bool, partitions int, log *slog.Logger) *directory {
	d := &directory{
		gossip:      g,
		isEnrolling: isEnrolling,
		log:         log,
		joined:      make(chan struct{}),
		builder:     ring.NewBuilder(partitions),
	}
	d.update()
	return d
}

// run updates the ring and calls d.onChange after each membership change, until ctx is done.
func (d *directory) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-d.gossip.Changed():
			d.update()
			for _, f := range d.onChange {
				f()
			}
		}
	}
}

// activate waits for gossip to join the farm and then adds this node to the ring, unless the node is draining. It also
// closes d.joined to unblock waiting pulls.
func (d *directory) activate(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-d.gossip.Joined():
	}

	d.update() // build the ring before other nodes start treating this node as an owner
	err := d.gossip.UpdateSelf(func(m *member.Member) {
		if m.State == member.Joining { // do not reactivate a node that has started draining
			m.State = member.Active
		}
	})
	if err != nil {
		return err
	}

	d.update()
	d.setJoined()
	return nil
}

// limitJoinWait unblocks pulls if joining the farm takes too long. Time spent in an exchange with a seed node does not
// count towards joinTimeout.
func (d *directory) limitJoinWait(ctx context.Context) error {
	defer d.setJoined()

	deadline := time.Now().Add(timing.JoinWait)
	for idle := time.Duration(0); idle < joinTimeout && time.Now().Before(deadline); {
		select {
		case <-ctx.Done():
			return nil
		case <-d.joined:
			return nil
		case <-time.After(joinCheckInterval):
		}

		if !d.isEnrolling() && !d.gossip.IsExchanging() {
			idle += joinCheckInterval
		}
	}

	return nil
}

func (d *directory) setJoined() { d.closeOnce.Do(func() { close(d.joined) }) }

// waitJoined blocks until this node has joined the farm or limitJoinWait has timed out.
func (d *directory) waitJoined(ctx context.Context) error {
	return chans.Wait(ctx, d.joined)
}

func (d *directory) update() {
	d.updating.Lock()
	defer d.updating.Unlock()

	members := d.gossip.RingMembers()
	old := d.view.Load()
	view := d.builder.Update(members)
	d.view.Store(view)
	d.gossip.SetRingHash(view.Hash())

	if old != nil && old.Hash() != view.Hash() {
		d.log.Info("ring changed", slog.Int("members", len(members)), slog.Uint64("epoch", view.Epoch()))
	}
}

// announce applies the change function to this node's gossip metadata. Errors are only logged.
func (d *directory) announce(change func(*member.Member)) {
	if err := d.gossip.UpdateSelf(change); err != nil {
		d.log.Warn("cannot announce gossip metadata", slog.Any("error", err))
	}
}

// setImpaired gossips whether other nodes should avoid this node because its disk is failing.
func (d *directory) setImpaired(impaired bool) {
	d.announce(func(m *member.Member) { m.Impaired = impaired })
}

// View returns the current ring. It never blocks.
func (d *directory) View() *ring.View { return d.view.Load() }

// Lookup returns the member with the given ID. It returns false if the member or its peer address is unknown.
func (d *directory) Lookup(id string) (member.Member, bool) {
	m, ok := d.gossip.Member(id)
	if !ok || m.PeerAddr == "" {
		return member.Member{}, false
	}
	return m, true
}

// Others returns all other live members that have a known peer address. Pulls call it often, so the result is cached
// until membership changes. Callers must not modify the slice.
func (d *directory) Others() []member.Member {
	d.othersMu.Lock()
	defer d.othersMu.Unlock()
	if version := d.gossip.Version(); version != d.othersVersion {
		d.others = d.findOthers(func(*member.Member) bool { return true })
		d.othersVersion = version
	}
	return d.others
}

// Version returns a number that changes whenever a member is added, removed or updated.
func (d *directory) Version() uint64 { return d.gossip.Version() }

// findOthers is like Others but copies only the members for which keep returns true.
func (d *directory) findOthers(keep func(*member.Member) bool) []member.Member {
	me := d.gossip.Self().ID
	return d.gossip.Find(func(m *member.Member) bool { return keep(m) && m.ID != me && m.Alive() && m.PeerAddr != "" })
}

// OtherRings returns one live member's ID for each ring that differs from this node's ring.
func (d *directory) OtherRings() []string { return d.gossip.OtherRings() }

// Snapshot encodes this node's member list so that another node can pass it to Merge.
func (d *directory) Snapshot() []byte { return d.gossip.Snapshot() }

// Merge adds the members in another node's snapshot to the member list. An invalid snapshot is logged and ignored.
func (d *directory) Merge(snapshot []byte) {
	if err := d.gossip.Merge(snapshot); err != nil {
		d.log.Debug("cannot merge a peer's member list", slog.Any("error", err))
	}
}

// ObserveRingHash records the ring hash that a member sent with a request.
func (d *directory) ObserveRingHash(id string, ringHash uint64) {
	d.gossip.ObserveRingHash(id, ringHash)
}
