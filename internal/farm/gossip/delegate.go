package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// delegate implements memberlist's callbacks. memberlist holds a lock during some of them, so they must not call it
// or block. Every member can forge all messages that memberlist receives, so they only lead to questions, see claims.
type delegate struct{ *Gossip }

// NodeMeta implements memberlist.Delegate.
func (d delegate) NodeMeta(int) []byte { return d.currentMeta() }

// NotifyMsg implements memberlist.Delegate. Nodes send no messages of this kind.
func (d delegate) NotifyMsg([]byte) {}

// GetBroadcasts implements memberlist.Delegate.
func (d delegate) GetBroadcasts(int, int) [][]byte { return nil }

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.noteListed(n) }

// NotifyUpdate implements memberlist.EventDelegate.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.noteListed(n) }

// NotifyLeave requests a question to a member that memberlist takes for gone.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	if n.Name == d.cfg.ID {
		return
	}
	d.claims.unlist(n.Name)
	if m, ok := d.table.member(n.Name); ok && m.Alive() {
		d.claims.add(m.ID, m.PeerAddr)
	}
}

// noteListed records that memberlist considers a member alive. If the table agrees (see isConfirmed), it stores the member's
// other metadata. Otherwise it queues a direct check of the member. A blocked member is only recorded. noteListed ignores
// this node and invalid metadata.
func (d delegate) noteListed(n *memberlist.Node) {
	if n.Name == d.cfg.ID {
		return // this node's own entry is authoritative
	}
	m, _, err := decodeMeta(n.Name, n.Address(), n.Meta)
	if err != nil {
		return // NotifyAlive has already refused it
	}
	d.claims.list(m)
	if d.isBlocked(m.ID) {
		return
	}
	if !d.isConfirmed(m) {
		d.claims.add(m.ID, m.PeerAddr)
		return
	}
	// The rest of the metadata is for information only.
	changed := d.table.update(m, n.Meta, time.Now())
	if d.isBlocked(m.ID) { // since the first check, too late for ApplyBlocklist
		d.table.removeIf(d.isBlocked)
	}
	if changed {
		d.noteChange()
	}
}

var errUnknownMember = errors.New("the member has not answered yet")

// NotifyAlive returns an error when node n is blocked, belongs to another farm, or has an invalid address, metadata or protocol
// version. It also rejects a node that the table lacks, and queues a question to it. memberlist ignores a rejected node. When
// n has this node's ID but another peer address, NotifyAlive returns nil and queues that address. runChecks then asks whether
// a duplicate of this node runs there.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	m, farm, err := decodeMeta(n.Name, n.Address(), n.Meta)
	if err != nil {
		return err
	}
	if farm != d.cfg.Farm {
		return fmt.Errorf("node of farm %q; this is %q", farm, d.cfg.Farm)
	}
	if !hasOwnVersions(n) {
		return errors.New("node with another version of the gossip protocol")
	}
	if len(n.Addr) != net.IPv4len && len(n.Addr) != net.IPv6len {
		return fmt.Errorf("gossip address of %d bytes", len(n.Addr))
	}
	if d.isBlocked(m.ID) {
		d.rejections.count(blockedMember, n.Address())
		return fmt.Errorf("%s is blocked", m.ID)
	}
	known, ok := d.table.member(m.ID)
	switch {
	case m.ID == d.cfg.ID && m.PeerAddr != known.PeerAddr:
		d.claims.add(m.ID, m.PeerAddr)
	case !ok:
		if !d.claims.full() {
			d.claims.add(m.ID, m.PeerAddr) // a real member is known once it answers
		}
		return errUnknownMember
	}
	return nil
}

// hasOwnVersions reports whether n uses and accepts the same versions of memberlist's protocols as this node. One entry with
// other versions makes memberlist refuse every exchange of member lists, and with it every join.
func hasOwnVersions(n *memberlist.Node) bool {
	const version = memberlist.ProtocolVersion2Compatible
	return n.PCur == version && n.PMin <= version && version <= n.PMax && n.DCur == 0 && n.DMin == 0
}

// NotifyMerge returns an error when one of the nodes belongs to another farm. memberlist then does not join them.
func (d delegate) NotifyMerge(nodes []*memberlist.Node) error {
	for _, n := range nodes {
		if _, farm, err := decodeMeta(n.Name, n.Address(), n.Meta); err == nil && farm != d.cfg.Farm {
			return fmt.Errorf("%s belongs to farm %q; this is %q", n.Address(), farm, d.cfg.Farm)
		}
	}
	return nil
}

// NotifyConflict requests a question when memberlist hears of a member at two gossip addresses. Either the member has
// moved, or there is a copy of it.
func (d delegate) NotifyConflict(_, other *memberlist.Node) {
	if m, _, err := decodeMeta(other.Name, other.Address(), other.Meta); err == nil {
		d.claims.add(m.ID, m.PeerAddr)
	}
}

// LocalState returns the encoded data that this node adds to a full state exchange with another node: its ring hash.
func (d delegate) LocalState(bool) []byte {
	raw, err := proto.Marshal(&gossippb.LocalState{Id: d.cfg.ID, Farm: d.cfg.Farm, RingHash: d.ringHashes.get()})
	if err != nil {
		return nil // the texts were checked before
	}
	return raw
}

// MergeRemoteState decodes the data that another node has added to a full state exchange. If that node's ring differs
// from this node's, or from the one that it had before, Run soon asks it for its members. MergeRemoteState ignores
// invalid data.
func (d delegate) MergeRemoteState(raw []byte, _ bool) {
	var state gossippb.LocalState
	if err := proto.Unmarshal(raw, &state); err != nil || state.Farm != d.cfg.Farm {
		d.log.LogAttrs(context.Background(), slog.LevelDebug, "invalid exchange ignored", slog.Any("error", err))
		return
	}
	m, ok := d.table.member(state.Id)
	if ok && m.Alive() && m.ID != d.cfg.ID && (state.RingHash != m.RingHash || state.RingHash != d.ringHashes.get()) {
		d.claims.add(m.ID, m.PeerAddr)
	}
}
