package swarm

import (
	"math/bits"
	"time"
)

// fewHave is the rarity threshold: a piece held by at most this many neighbours is announced immediately.
const fewHave = 2

// A Batch announces new pieces to one neighbour.
type Batch struct {
	Peer   Peer
	Pieces []uint32
}

// news holds the new pieces that this node still has to announce to its neighbours.
type news struct {
	// log lists pieces in arrival order. neighbour.announced is an offset into it.
	log     []int32
	due     time.Duration // when the next batches are sent
	batches []Batch       // result of Haves
	buffer  []uint32      // backing array for the pieces in batches
}

// announce queues a piece for the next batches. A rare piece makes them due immediately.
func (f *Fetcher) announce(piece int32, now time.Duration) {
	f.news.log = append(f.news.log, piece)
	wait := f.cfg.HaveEvery
	if bits.OnesCount64(f.holders[piece]) <= fewHave {
		wait = 0
	}
	f.news.due = min(f.news.due, now+wait)
}

// Haves returns a batch of new pieces for each neighbour and marks them as announced, omitting pieces that the
// neighbour has. It returns nil if no announcements are due. The result is valid until the next method call.
func (f *Fetcher) Haves(now time.Duration) []Batch {
	f.news.batches, f.news.buffer = f.news.batches[:0], f.news.buffer[:0]
	if now < f.news.due {
		return nil
	}
	f.news.due = never
	for m := f.present; m != 0; m &= m - 1 {
		s := int8(bits.TrailingZeros64(m))
		if from := len(f.news.buffer); f.collectNews(s) {
			f.news.batches = append(f.news.batches,
				Batch{f.slots[s].id, f.news.buffer[from:len(f.news.buffer):len(f.news.buffer)]})
		}
	}
	return f.news.batches
}

// TakeHaves returns the unannounced pieces that p lacks and marks them as announced, so that the driver can piggyback
// them on another message. It returns nil if there are none or p is not a neighbour. The result is valid until the next
// method call.
func (f *Fetcher) TakeHaves(p Peer) []uint32 {
	s, ok := f.slotOf[p]
	f.news.buffer = f.news.buffer[:0]
	if !ok || !f.collectNews(s) {
		return nil
	}
	return f.news.buffer
}

// collectNews appends the unannounced pieces that the neighbour in slot s lacks to f.news.buffer and marks them as
// announced. It reports whether there were any.
func (f *Fetcher) collectNews(s int8) bool {
	n := &f.slots[s]
	before := len(f.news.buffer)
	for _, piece := range f.news.log[n.announced:] {
		if f.holders[piece]>>s&1 == 0 {
			f.news.buffer = append(f.news.buffer, uint32(piece))
		}
	}
	n.announced = len(f.news.log)
	return len(f.news.buffer) > before
}
