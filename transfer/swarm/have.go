package swarm

import (
	"math/bits"
	"time"
)

// A piece is rare if at most rareThreshold neighbours have it. Rare pieces are announced immediately.
const rareThreshold = 2

// A Batch announces new pieces to one neighbour.
type Batch struct {
	Peer   Peer
	Pieces []uint32
}

// haveQueue holds the new pieces that this node still has to announce to its neighbours.
type haveQueue struct {
	// log lists pieces in arrival order. neighbour.announced is an offset into it.
	log     []int32
	due     time.Duration // when the next batches are sent
	batches []Batch       // result of Haves
	buffer  []uint32      // backing array for the pieces in batches
}

// announce queues a piece to be announced to neighbours. If the piece is rare, the announcement is due immediately.
func (f *Fetcher) announce(piece int32, now time.Duration) {
	f.haves.log = append(f.haves.log, piece)
	wait := f.cfg.HaveInterval
	if bits.OnesCount64(f.holders[piece]) <= rareThreshold {
		wait = 0
	}
	f.haves.due = min(f.haves.due, now+wait)
}

// Haves returns the announcements to send now, one batch per neighbour, and marks their pieces as announced. Each batch
// omits the pieces that the neighbour already has. Haves returns nil if no announcements are due. The result is valid
// until the next method call.
func (f *Fetcher) Haves(now time.Duration) []Batch {
	f.haves.batches = f.haves.batches[:0]
	f.haves.buffer = f.haves.buffer[:0]
	if now < f.haves.due {
		return nil
	}

	f.haves.due = never
	for m := f.present; m != 0; m &= m - 1 {
		s := int8(bits.TrailingZeros64(m))
		if from := len(f.haves.buffer); f.collectHaves(s) {
			f.haves.batches = append(f.haves.batches,
				Batch{f.slots[s].id, f.haves.buffer[from:len(f.haves.buffer):len(f.haves.buffer)]})
		}
	}

	return f.haves.batches
}

// TakeHaves returns the unannounced pieces that p lacks and marks them as announced, so that the driver can piggyback
// them on another message. It returns nil if there are none or p is not a neighbour. The result is valid until the next
// method call.
func (f *Fetcher) TakeHaves(p Peer) []uint32 {
	s, ok := f.slotOf[p]
	f.haves.buffer = f.haves.buffer[:0]
	if !ok || !f.collectHaves(s) {
		return nil
	}
	return f.haves.buffer
}

// collectHaves appends the unannounced pieces that neighbour s lacks to f.haves.buffer, and marks them as announced. It
// reports whether there were any.
func (f *Fetcher) collectHaves(s int8) bool {
	n := &f.slots[s]
	before := len(f.haves.buffer)
	for _, piece := range f.haves.log[n.announced:] {
		if f.holders[piece]>>s&1 == 0 {
			f.haves.buffer = append(f.haves.buffer, uint32(piece))
		}
	}
	n.announced = len(f.haves.log)
	return len(f.haves.buffer) > before
}
