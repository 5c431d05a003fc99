package swarm

import (
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A target is a peer that accepts scatters.
type target struct {
	id           Peer
	unacked      int
	failures     int
	blockedUntil time.Duration
}

// AddTarget adds a peer that accepts scatters. have contains the pieces that it has already; nil means none. Those
// pieces are not scattered to anybody any more. For a known target, only the pieces are marked.
func (s *Seeder) AddTarget(p Peer, have *piece.Bitmap) {
	s.MarkOut(have)
	if _, ok := s.indexOf[p]; ok {
		return
	}
	s.indexOf[p] = len(s.targets)
	s.targets = append(s.targets, target{id: p})
	// At a random index, so that nodes that joined together do not get pieces in that order.
	last, other := len(s.targets)-1, s.rng.IntN(len(s.targets))
	s.swap(last, other)
}

// Target reports whether p is a target.
func (s *Seeder) Target(p Peer) bool { _, ok := s.indexOf[p]; return ok }

// RemoveTarget stops all scatters to a peer that is gone, slow or has sent wrong pieces. Pieces that were scattered to
// it are scattered again to others, unless another node is known to have them. It does nothing when p is not a target.
func (s *Seeder) RemoveTarget(p Peer) {
	if !s.Target(p) {
		return
	}
	for j := len(s.scatters) - 1; j >= 0; j-- {
		if s.scatters[j].Peer == p {
			s.drop(j)
		}
	}
	for i, q := range s.to {
		if q == p {
			s.requeue(i)
		}
	}
	i := s.indexOf[p]
	last := len(s.targets) - 1
	s.swap(i, last)
	s.targets = s.targets[:last]
	delete(s.indexOf, p)
}

func (s *Seeder) swap(i, j int) {
	s.targets[i], s.targets[j] = s.targets[j], s.targets[i]
	s.indexOf[s.targets[i].id], s.indexOf[s.targets[j].id] = i, j
}

// target returns the peer for the next scatter: the one with the fewest unacknowledged scatters, round-robin among
// equals. It returns nil when all peers are blocked or have too many unacknowledged scatters.
func (s *Seeder) target(now time.Duration) *target {
	found := -1
	for k := range s.targets {
		i := (s.cursor + k) % len(s.targets)
		t := &s.targets[i]
		if t.blockedUntil > now || t.unacked >= s.perPeer() {
			continue
		}
		if found < 0 || t.unacked < s.targets[found].unacked {
			found = i
		}
		if t.unacked == 0 {
			break
		}
	}
	if found < 0 {
		return nil
	}
	s.cursor = (found + 1) % len(s.targets)
	return &s.targets[found]
}

// perPeer returns how many scatters may go to one peer. The first peer does not get all slots at once: others may be
// about to come, and on a slow network link they would wait long for a slot.
func (s *Seeder) perPeer() int {
	if !s.delivered {
		return s.cfg.PerPeer
	}
	return max(s.cfg.PerPeer, s.cfg.Slots/max(len(s.targets), 1))
}
