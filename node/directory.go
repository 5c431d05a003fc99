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

// A new node waits for its farm before it serves pulls alone, because without the ring it would fetch content from the
// upstream that other nodes already have.
const (
	// joinTimeout is how long to wait if the seeds are unreachable or reject this node. Slow seeds get up to
	// timing.JoinWait.
	joinTimeout       = 3 * time.Second
	joinCheckInterval = 250 * time.Millisecond
)

// A directory tracks the farm's members and recomputes the ring whenever gossip reports a membership change. Other
// packages use it through their own interfaces. It is safe for concurrent use.
type directory struct {
	gossip *gossip.Gossip
	log    *slog.Logger
	// isEnrolling reports whether a certificate request to a live host is pending.
	isEnrolling func() bool
	// onChange holds callbacks to run after each membership change.
	onChange []func()

	view      atomic.Pointer[ring.View]
	joined    chan struct{} // closed when the ring is known or the wait times out
	closeOnce sync.Once     // closes joined

	updating sync.Mutex // serializes update
	builder  *ring.Builder

	othersMu      sync.Mutex
	others        []member.Member
	othersVersion uint64 // gossip version at which others was computed
}

func newDirectory(g *gossip.Gossip, isEnrolling func() bool, partitions int, log *slog.Logger) *directory {
	d := &directory{
		gossip: g, isEnrolling: isEnrolling, log: log, joined: make(chan struct{}),
		builder: ring.NewBuilder(partitions),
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

// activate makes this node an owner in the ring as soon as gossip has reached the farm. It then closes d.joined, which
// releases the pulls that are waiting for the ring. A draining node stays out of the ring.
func (d *directory) activate(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-d.gossip.Joined():
	}
	d.update() // before other nodes treat this node as an owner, it must know the ring
	if err := d.gossip.UpdateSelf(func(m *member.Member) {
		if m.State == member.Joining { // otherwise it is already draining
			m.State = member.Active
		}
	}); err != nil {
		return err
	}
	d.update()
	d.setJoined()
	return nil
}

// limitJoinWait lets pulls proceed without the farm if joining takes too long. Time that a seed spends handling this
// node's request does not count towards joinTimeout.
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

// waitJoined blocks until the ring is known or the join wait times out.
func (d *directory) waitJoined(ctx context.Context) error {
	return chans.Wait(ctx, d.joined)
}

// update recomputes the ring and announces its hash.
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

// announce changes this node's gossip metadata. It only logs a failure, because the node works without the change.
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

// Lookup returns the member with that ID. It returns false when there is none, or when its peer address is unknown.
func (d *directory) Lookup(id string) (member.Member, bool) {
	m, ok := d.gossip.Member(id)
	if !ok || m.PeerAddr == "" {
		return member.Member{}, false
	}
	return m, true
}

// Others returns all other live members with a known peer address. Because it is on the pull path, the slice is cached
// until membership changes. Callers must not modify it.
func (d *directory) Others() []member.Member {
	d.othersMu.Lock()
	defer d.othersMu.Unlock()
	if version := d.gossip.Version(); version != d.othersVersion {
		d.others, d.othersVersion = d.findOthers(func(*member.Member) bool { return true }), version
	}
	return d.others
}

// Version returns a number that changes whenever any member does.
func (d *directory) Version() uint64 { return d.gossip.Version() }

// findOthers is like Others but copies only the members for which keep returns true.
func (d *directory) findOthers(keep func(*member.Member) bool) []member.Member {
	me := d.gossip.Self().ID
	return d.gossip.Find(func(m *member.Member) bool { return keep(m) && m.ID != me && m.Alive() && m.PeerAddr != "" })
}

// OtherRings returns one live member of each ring that differs from this node's.
func (d *directory) OtherRings() []string { return d.gossip.OtherRings() }

// Snapshot returns the members that this node knows, encoded for Merge on another node.
func (d *directory) Snapshot() []byte { return d.gossip.Snapshot() }

// Merge adds the members of another node's Snapshot. It logs an invalid snapshot and ignores it.
func (d *directory) Merge(snapshot []byte) {
	if err := d.gossip.Merge(snapshot); err != nil {
		d.log.Debug("cannot merge a peer's member list", slog.Any("error", err))
	}
}

// ObserveRingHash records the hash of the ring that a member used in a request.
func (d *directory) ObserveRingHash(id string, ringHash uint64) {
	d.gossip.ObserveRingHash(id, ringHash)
}
