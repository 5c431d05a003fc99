package swarm

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A target is a peer to which the Seeder may send new pieces without a request.
type target struct {
	id           Peer
	unacked      int
	failures     int
	blockedUntil time.Duration
}

// AddTarget adds p as a target, unless it already is one. The have bitmap, which may be nil, lists p's pieces so that
// they are not scattered.
func (s *Seeder) AddTarget(p Peer, have *piece.Bitmap) {
	s.RecordPeerBitmap(have)
	if _, ok := s.indexOf[p]; ok {
		return
	}
	s.indexOf[p] = len(s.targets)
	s.targets = append(s.targets, target{id: p})
	// Shuffle so that peers do not receive pieces in the order in which they joined.
	last, other := len(s.targets)-1, s.rng.IntN(len(s.targets))
	s.swap(last, other)
}

// IsTarget reports whether p is a target.
func (s *Seeder) IsTarget(p Peer) bool { _, ok := s.indexOf[p]; return ok }

// RemoveTarget stops scattering to a peer that has left, is slow or has sent corrupt data. Pieces scattered to it are
// requeued unless another node is known to have them. It does nothing if p is not a target.
func (s *Seeder) RemoveTarget(p Peer) {
	if !s.IsTarget(p) {
		return
	}

	for j, scatter := range slices.Backward(s.scatters) {
		if scatter.Peer == p {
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
	s.indexOf[s.targets[i].id] = i
	s.indexOf[s.targets[j].id] = j
}

// target returns the peer that should receive the next piece, or nil if all peers are blocked or at their limit. It
// picks the peer with the fewest unacknowledged pieces, and breaks ties in round-robin order.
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

// perPeer returns how many pieces may be sent to one peer concurrently. The limit stays low until the first piece is
// acknowledged. Otherwise the first peers to join would take all the slots, and on a slow link, later peers would have
// a long wait.
func (s *Seeder) perPeer() int {
	if !s.delivered {
		return s.cfg.PerPeer
	}
	return max(s.cfg.PerPeer, s.cfg.Slots/max(len(s.targets), 1))
}
