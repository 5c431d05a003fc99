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

// delegate implements memberlist's callbacks. memberlist holds a lock during some of them, so they must not call it or
// block.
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
	// After a quick restart, this node is still in the other members' rings because they never noticed its absence.
	isPreviousBoot := m.ID == d.cfg.ID && m.BootID != d.cfg.BootID
	if isPreviousBoot && m.State == member.Active && d.table.mergeAbsent(absentMember{member: m}, time.Now()) {
		d.recordChange()
	}
	return nil
}

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.NotifyUpdate(n) }

// NotifyUpdate writes a live member to the table.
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
	if before.BootID != m.BootID { // avoid mistaking brief mismatches across restarts for a persistent one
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

// NotifyLeave marks a member that has stopped or is unresponsive as absent.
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
		d.announceDeparture(m.ID) // for members that have missed its drain
	}
	d.recordChange()
}

// NotifyConflict records that memberlist has heard of a live member at a second address.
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

// LocalState returns what this node adds to a full exchange: its ring hash and the absent members. memberlist forgets a
// dead node within a minute, but the ring keeps it for the hold-down.
func (d delegate) LocalState(bool) []byte {
	state := &gossippb.LocalState{Id: d.cfg.ID, RingHash: d.ringHashes.get()}
	for _, a := range d.table.absent(time.Now()) {
		state.Absent = append(state.Absent, d.encodeAbsent(a))
	}
	return marshal(state)
}

// MergeRemoteState merges the result of another node's LocalState. Because memberlist calls it last in an exchange,
// this node knows the whole ring afterwards.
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

// mergeAbsent writes another node's report about an absent member to the table. If this node did not know that the
// member has left, it rebroadcasts the departure.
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
		Id: a.member.ID, GossipAddress: a.member.GossipAddr, Meta: toWire(a.member),
		AbsentMs: a.absentFor.Milliseconds(), Left: a.left,
	}
}

// announceDeparture broadcasts that a member has left. Full exchanges would take minutes in a large farm.
func (g *Gossip) announceDeparture(id string) {
	if m, ok := g.table.member(id); ok {
		g.departures.QueueBroadcast(departure(marshal(g.encodeAbsent(absentMember{member: m, left: true}))))
	}
}

// A departure is an encoded AbsentMember, as a memberlist.Broadcast.
type departure []byte

func (d departure) Message() []byte                     { return d }
func (departure) Invalidates(memberlist.Broadcast) bool { return false }
func (departure) Finished()                             {}
