package hosts

import (
	"cmp"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	hostspb "github.com/pullonce/pullonce/proto/hosts"
)

// handOverTime is how long a host may overlap with a replacement of the same name. Hosts that overlap for longer, such
// as cloned machines, are listed separately.
const handOverTime = 5 * time.Minute

// A list maps host IDs to their entries.
type list map[string]*hostspb.Host

// updated returns a copy of the stored host list, reconciled with the current gossip members.
func (k *Keeper) updated(stored list, members []member.Member, now time.Time) list {
	hosts := make(list)
	for id, h := range stored {
		hosts[id] = proto.CloneOf(h)
		if h.MissingSince == 0 {
			hosts[id].MissingSince = now.Unix() // overwritten below if the host is a gossip member
		}
	}

	for _, m := range members {
		if m.State == member.Left {
			delete(hosts, m.ID)
		} else {
			hosts[m.ID] = entryOf(m, stored[m.ID], now)
		}
	}

	newest := make(map[string]time.Time) // latest join time of a live host, by name
	for _, h := range hosts {
		if joined := time.Unix(h.Joined, 0); h.MissingSince == 0 && joined.After(newest[h.Name]) {
			newest[h.Name] = joined
		}
	}

	for id, h := range hosts {
		if h.MissingSince == 0 {
			continue
		}

		since := time.Unix(h.MissingSince, 0)
		expired := now.Sub(since) >= k.cfg.ForgetAfter
		replaced := h.Name != "" && newest[h.Name].After(since.Add(-handOverTime))
		if expired || replaced || k.deps.Gossip.IsBlocked(missingMember(h)) {
			delete(hosts, id)
		}
	}

	return hosts
}

// entryOf returns the host list entry for m, keeping any timestamps from its previous entry, old. Each node observes
// slightly different times, so replacing the timestamps would make a new leader rewrite every entry.
func entryOf(m member.Member, old *hostspb.Host, now time.Time) *hostspb.Host {
	h := &hostspb.Host{
		Id:          m.ID,
		Name:        m.Name,
		Server:      m.Server,
		Token:       m.Token,
		Zone:        m.Zone,
		Version:     m.Version,
		PeerAddress: m.PeerAddr,
		Joined:      cmp.Or(old.GetJoined(), now.Unix()),
	}
	if !m.Alive() {
		h.MissingSince = cmp.Or(old.GetMissingSince(), m.GoneSince.Unix())
	}
	return h
}

// missingMember converts a list entry to a Member in the state Gone.
func missingMember(h *hostspb.Host) member.Member {
	m := member.Member{
		ID:       h.Id,
		Name:     h.Name,
		Server:   h.Server,
		Token:    h.Token,
		Zone:     h.Zone,
		Version:  h.Version,
		PeerAddr: h.PeerAddress,
		State:    member.Gone,
	}
	if h.MissingSince != 0 {
		m.GoneSince = time.Unix(h.MissingSince, 0).UTC()
	}
	return m
}
