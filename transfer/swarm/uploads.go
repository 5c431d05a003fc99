package swarm

import "time"

// Uploads divides a node's upload slots for one swarm among requesting peers. It has no queue: if no slot is free, a
// request is rejected immediately.
type Uploads struct {
	slots    int
	used     int
	byPeer   map[Peer]int
	rejected map[Peer]time.Duration // when each peer without a slot was last rejected
	wait     time.Duration
}

// NewUploads returns an Uploads with the given number of slots.
func NewUploads(slots int) *Uploads {
	return &Uploads{
		slots:    slots,
		byPeer:   map[Peer]int{},
		rejected: map[Peer]time.Duration{},
		wait:     50 * time.Millisecond,
	}
}

// SetSlots changes the number of slots without affecting uploads in flight.
func (u *Uploads) SetSlots(slots int) { u.slots = slots }

// Admit takes an upload slot for p; call Done to release it. It returns false if no slot is free or p already has its
// share, in which case the caller must send a busy reply. If there are several slots, the last is reserved for urgent
// requests.
//
// A peer's share is normally three quarters of the slots. If another peer was recently rejected, the slots are divided
// equally.
func (u *Uploads) Admit(p Peer, urgent bool, now time.Duration) bool {
	mine := u.byPeer[p]
	slots := u.slots
	if !urgent && slots > 1 {
		slots--
	}

	if u.used >= slots {
		if mine == 0 {
			u.rejected[p] = now
		}
		return false
	}
	if mine > 0 && mine >= u.share(p, now) {
		return false
	}

	delete(u.rejected, p)
	u.used++
	u.byPeer[p] = mine + 1
	return true
}

// share returns how many slots p may use. The limit keeps a slow peer from occupying all slots.
func (u *Uploads) share(p Peer, now time.Duration) int {
	requesters := len(u.byPeer)
	for q, at := range u.rejected {
		if now-at > u.wait {
			delete(u.rejected, q)
		} else if q != p && u.byPeer[q] == 0 {
			requesters++
		}
	}

	if len(u.rejected) == 0 {
		return u.largestShare()
	}
	return max(1, u.slots/max(requesters, 1))
}

// largestShare returns the per-peer slot limit when there is no contention.
func (u *Uploads) largestShare() int { return max(1, u.slots*3/4) }

// Exhausted reports whether p holds the maximum number of slots for one peer.
func (u *Uploads) Exhausted(p Peer) bool { return u.byPeer[p] >= u.largestShare() }

// Force takes a slot for p even if none is free. It is used when this node sends a piece that p has not requested.
func (u *Uploads) Force(p Peer) {
	u.used++
	u.byPeer[p]++
}

// Done releases one of p's slots, if it holds any.
func (u *Uploads) Done(p Peer) {
	if u.byPeer[p] == 0 {
		return
	}
	u.used--
	u.byPeer[p]--
	if u.byPeer[p] == 0 {
		delete(u.byPeer, p)
	}
}

// Load returns the number of slots in use. Nodes include this value in their messages to peers.
func (u *Uploads) Load() int { return u.used }

// Free returns the number of free slots.
func (u *Uploads) Free() int { return max(0, u.slots-u.used) }
