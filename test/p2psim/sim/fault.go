package sim

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/transfer/swarm"
)

// applyFaults applies each pending fault whose At threshold the owner has reached.
func (s *sim) applyFaults(now time.Duration) {
	have := float64(s.hosts[s.owner].fetcher.Count()) / float64(s.pieces)
	for len(s.pendingFaults) > 0 && have >= s.pendingFaults[0].At {
		f := s.pendingFaults[0]
		s.pendingFaults = s.pendingFaults[1:]
		s.applyFault(f, now)
	}
}

// applyFault applies f to the owner or to a random live peer. If the fault stops the host, applyFault schedules its
// detection by other hosts and, for the owner, a takeover.
func (s *sim) applyFault(f Fault, now time.Duration) {
	if !slices.ContainsFunc(s.hosts[:s.cfg.Hosts], func(h host) bool {
		return !h.dead && (h.id == s.owner) == f.Owner
	}) {
		return
	}

	id := s.owner
	for !f.Owner && (id == s.owner || s.hosts[id].dead) {
		id = int32(s.rng.IntN(s.cfg.Hosts))
	}
	h := &s.hosts[id]
	if h.done == never && !h.sendsCorrupt {
		s.unfinished--
	}

	if f.Kind == Lie {
		if !h.sendsCorrupt {
			s.stats.corruptPeers++
		}
		h.sendsCorrupt = true
		return
	}

	h.dead = true
	h.resets = f.Kind == Kill
	after := s.cfg.RTT
	if f.Kind == Cut {
		after = swarm.Default(1).StallAfter
	}
	s.queue.push(event{at: now + after, kind: evPeerLost, a: id})
	if f.Owner {
		s.queue.push(event{at: now + s.cfg.Takeover, kind: evTakeover})
	}
}

// dropPeerEverywhere disconnects all live hosts from a dead host and then runs their schedulers.
func (s *sim) dropPeerEverywhere(dead int32, now time.Duration) {
	for i := range s.hosts[:s.cfg.Hosts] {
		h := &s.hosts[i]
		if h.dead || h.fetcher == nil {
			continue
		}
		s.dropPeer(h, dead, now)
		s.act(h, max(now, h.clock))
	}
}

// dropPeer removes a dead host from h's peer lists and cancels h's uploads to it. If h has lost its parent, it
// registers again, unless the owner is dead; takeover handles that case.
func (s *sim) dropPeer(h *host, dead int32, now time.Duration) {
	p := swarm.Peer(dead)
	h.fetcher.RemovePeer(p)
	h.roster.Leave(p)
	h.tree.Remove(dead)
	if h.parent == dead && !s.hosts[s.owner].dead {
		s.join(h, s.leaderOf(h), now)
	}

	for i, id := range slices.Backward(h.up.flows) {
		if s.flows[id].dst == dead {
			s.removeFlow(&h.up, i)
			h.uploads.Done(p)
		}
	}
}

// takeover promotes a random live host to owner. Hosts whose parent is dead register again. The new owner then
// downloads from the upstream any pieces that no live host has.
func (s *sim) takeover(now time.Duration) {
	var live []int32
	for i := range s.hosts[:s.cfg.Hosts] {
		if h := &s.hosts[i]; !h.dead && h.fetcher != nil {
			live = append(live, int32(i))
		}
	}
	if len(live) == 0 {
		return
	}

	s.upstreamQueue = nil
	s.owner = live[s.rng.IntN(len(live))]
	h := &s.hosts[s.owner]
	s.hosts[h.parent].tree.Remove(h.id)
	h.seeder = h.roster.Seeder()
	h.parent = h.id

	s.awaitedJoins = 0
	for _, id := range live {
		orphan := &s.hosts[id]
		if !s.hosts[orphan.parent].dead {
			continue
		}
		s.join(orphan, s.leaderOf(orphan), max(now, orphan.clock))
		if orphan.parent == s.owner {
			s.awaitedJoins++
		}
	}

	if s.awaitedJoins == 0 {
		s.readMissing(h, now)
	}
}

// readMissing starts the new owner's upstream download of the pieces that no live host has.
func (s *sim) readMissing(h *host, now time.Duration) {
	missing := h.roster.Missing()
	for i := range s.pieces {
		if h.fetcher.Has(i) {
			missing.Clear(i)
		}
	}

	for i := missing.NextClear(0); i >= 0; i = missing.NextClear(i + 1) {
		h.seeder.RecordPeerPieces([]uint32{uint32(i)})
	}

	for i := missing.Next(0); i >= 0; i = missing.Next(i + 1) {
		s.upstreamQueue = append(s.upstreamQueue, int32(i))
	}
	s.readUpstream(now + s.cfg.RTT)
}
