package tracker

import (
	"context"
	"slices"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// Lost returns the nodes that are not worth a call: those that have lately failed a probe, those that are impaired, and the members
// of the ring that are gone. These keep their place on the ring for gossip's hold-down time. While hosts are replaced, they may be
// half of the ring.
func (t *Tracker) Lost() []string { return slices.Concat(t.parts.Peers.Lost(), t.gone(), t.Impaired()) }

// IsLost reports whether Lost would return the node.
func (t *Tracker) IsLost(id string) bool {
	m, _ := t.parts.Members.Lookup(id)
	return m.Impaired || t.isOtherAndGone(id) || slices.Contains(t.parts.Peers.Lost(), id)
}

// Impaired returns the other live members that say they are impaired.
func (t *Tracker) Impaired() []string {
	var ids []string
	for _, m := range t.parts.Members.Others() {
		if m.Impaired {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// gone returns the members of the ring that do not run any more.
func (t *Tracker) gone() []string {
	var ids []string
	for id := range t.parts.Members.View().IDs() {
		if t.isOtherAndGone(id) {
			ids = append(ids, id)
		}
	}
	return ids
}

func (t *Tracker) isOtherAndGone(id string) bool { return id != t.cfg.Self.ID && t.isGone(id) }

func (t *Tracker) isGone(id string) bool {
	m, ok := t.parts.Members.Lookup(id)
	if !ok {
		return true
	}
	return m.State == member.Gone || m.State == member.Left || t.hasReplaced(m)
}

// hasReplaced reports whether this node has taken over the address of m. Gossip needs seconds to notice that m is gone. Without
// certificates, this node would answer its own calls to m until then.
func (t *Tracker) hasReplaced(m member.Member) bool {
	return m.ID != t.cfg.Self.ID && m.PeerAddr == t.cfg.Self.PeerAddr
}

// others returns the ids of all members of the ring but this node.
func (t *Tracker) others() []string {
	return remove(slices.Collect(t.parts.Members.View().IDs()), t.cfg.Self.ID)
}

// probeOthers pings at most maxAsked members of the ring that are neither in lost nor gone. It returns lost with those that do not
// answer. They count as lost for other searches as well. cutOff reports that so many were pinged and none has answered.
func (t *Tracker) probeOthers(ctx context.Context, lost []string) (_ []string, cutOff bool) {
	var members []member.Member
	for _, id := range t.others() {
		if len(members) == maxAsked {
			break
		}
		if slices.Contains(lost, id) || t.isGone(id) {
			continue
		}
		if m, ok := t.parts.Members.Lookup(id); ok {
			members = append(members, m)
		}
	}
	silent := t.parts.Peers.Unreachable(ctx, members)
	return slices.Concat(lost, silent), len(silent) == maxAsked
}
