package gossip

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// delegate implements memberlist's callbacks. They must not block or call back into memberlist, which holds a lock
// while running some of them.
type delegate struct{ *Gossip }

func (d delegate) decode(n *memberlist.Node) (member.Member, error) {
	return decodeMeta(n.Name, n.Address(), n.Meta)
}

// NodeMeta implements memberlist.Delegate.
func (d delegate) NodeMeta(int) []byte { return *d.meta.Load() }

// NotifyAlive makes memberlist ignore a node that is blocked, or whose metadata is invalid.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	m, err := d.decode(n)
	if err != nil {
		return err
	}
	if d.IsBlocked(m) {
		d.rejections.count(blockedMember, n.Address())
		return fmt.Errorf("%s is blocked", m.Label())
	}

	// If this node restarted quickly, other members still have it in their rings and gossip about its previous run. In
	// that case, add this node to its own ring too, so that the rings match.
	isPreviousBoot := m.ID == d.cfg.ID && m.BootID != d.cfg.BootID
	if isPreviousBoot && m.State == member.Active && d.table.mergeAbsent(absentMember{member: m}, time.Now()) {
		d.recordChange()
	}

	return nil
}

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.NotifyUpdate(n) }

// NotifyUpdate records a live member's metadata in the member table.
func (d delegate) NotifyUpdate(n *memberlist.Node) {
	if n.Name == d.cfg.ID {
		return // this node's own entry is authoritative
	}
	m, err := d.decode(n)
	if err != nil {
		return // NotifyAlive has already rejected it
	}

	before := d.table.update(m, time.Now())
	d.removeIfBlocked(m)
	if before.BootID != m.BootID { // a restart resets the member's ring mismatch timer
		d.ringHashes.forget(func(id string) bool { return id != m.ID })
	}

	if before.State != m.State || before.BootID != m.BootID {
		level := slog.LevelInfo
		if d.roundChanges.add() {
			level = slog.LevelDebug // avoid logging every member when this node joins
		}
		d.log.LogAttrs(context.Background(), level, "member changed", memberAttrs(m)...)
	}

	d.recordChange()
}

// NotifyLeave marks a member as absent when it stops or becomes unresponsive.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	if n.Name == d.cfg.ID {
		return
	}

	m, ok := d.table.markGone(n.Name, time.Now())
	if !ok {
		return
	}

	d.log.LogAttrs(context.Background(), slog.LevelInfo, "member gone", memberAttrs(m)...)
	if m.State == member.Left {
		d.announceDeparture(m.ID) // some members may have missed the drain announcement
	}
	d.recordChange()
}

// NotifyConflict records that a live member's ID was announced from a second address.
func (d delegate) NotifyConflict(known, other *memberlist.Node) {
	m, err := d.decode(other)
	if err != nil {
		return
	}
	d.conflict.observe(m.ID, m.Label(), known.Address(), other.Address(), d.cfg.Timings.DisagreeAfter)
	if m.ID == d.cfg.ID {
		chans.Notify(d.idConflict)
	}
}

// LocalState encodes this node's ring hash and the absent members for a full state exchange. Absent members are
// included because memberlist drops a dead node within a minute, while the ring keeps it for HoldDown.
func (d delegate) LocalState(bool) []byte {
	state := &gossippb.LocalState{Id: d.cfg.ID, RingHash: d.ringHashes.get()}
	for _, a := range d.table.absent(time.Now()) {
		state.Absent = append(state.Absent, d.encodeAbsent(a))
	}
	return marshal(state)
}

// MergeRemoteState merges another node's LocalState. memberlist calls it at the end of an exchange, after it has merged
// that node's live members.
func (d delegate) MergeRemoteState(raw []byte, _ bool) {
	var state gossippb.LocalState
	if err := proto.Unmarshal(raw, &state); err != nil {
		return
	}
	if state.Id == d.cfg.ID || !d.table.has(state.Id) {
		return
	}

	for _, a := range state.Absent {
		d.mergeAbsent(a)
	}
	d.ObserveRingHash(state.Id, state.RingHash)

	if list := d.list.Load(); list != nil && d.roundChanges.isBurst() {
		dropBacklog(list)
	}
	if !d.isAlone() {
		d.setJoined()
	}
}

// GetBroadcasts implements memberlist.Delegate.
func (d delegate) GetBroadcasts(overhead, limit int) [][]byte {
	return d.departures.GetBroadcasts(overhead, limit)
}

// NotifyMsg handles a broadcast from announceDeparture.
func (d delegate) NotifyMsg(raw []byte) {
	var a gossippb.AbsentMember
	if err := proto.Unmarshal(raw, &a); err == nil {
		d.mergeAbsent(&a)
	}
}

// mergeAbsent records another node's report about an absent member. If the member has just left the farm, mergeAbsent
// rebroadcasts the report.
func (g *Gossip) mergeAbsent(a *gossippb.AbsentMember) {
	m, err := fromWire(a.Id, a.GossipAddress, a.Meta)
	if err != nil || g.IsBlocked(m) {
		return
	}

	if !g.table.mergeAbsent(absentMember{m, time.Duration(a.AbsentMs) * time.Millisecond, a.Left}, time.Now()) {
		return
	}

	g.removeIfBlocked(m)
	if a.Left {
		g.announceDeparture(m.ID)
	}
	g.recordChange()
}

func (g *Gossip) encodeAbsent(a absentMember) *gossippb.AbsentMember {
	return &gossippb.AbsentMember{
		Id:            a.member.ID,
		GossipAddress: a.member.GossipAddr,
		Meta:          toWire(a.member),
		AbsentMs:      a.absentFor.Milliseconds(),
		Left:          a.left,
	}
}

// announceDeparture broadcasts that a member has left. Without the broadcast, the change would take minutes to spread
// through a large farm.
func (g *Gossip) announceDeparture(id string) {
	if m, ok := g.table.member(id); ok {
		g.departures.QueueBroadcast(departure(marshal(g.encodeAbsent(absentMember{member: m, left: true}))))
	}
}

// A departure is an encoded AbsentMember. It implements memberlist.Broadcast.
type departure []byte

func (d departure) Message() []byte                     { return d }
func (departure) Invalidates(memberlist.Broadcast) bool { return false }
func (departure) Finished()                             {}
