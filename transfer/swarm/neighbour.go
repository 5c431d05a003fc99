package swarm

import (
	"cmp"
	"math/bits"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A neighbour is the state of one peer that a Fetcher can send requests to.
type neighbour struct {
	id        Peer
	otherZone bool
	load      int           // upload slots that the peer has in use
	inFlight  int           // requests that are not overdue
	late      int           // requests that are overdue
	busyUntil time.Duration // it gets no request before
	refusals  int           // busy responses and failures in a row
	usual     estimate
	announced int // how many elements of news.log were announced to it
}

// AddPeer adds p as a neighbour that has the given pieces; nil means none. The caller must tell p which pieces this
// node has. For a known neighbour it updates the info and adds the pieces. It returns false, and adds nothing, when p
// has sent a wrong piece, and when there are MaxNeighbours already.
func (f *Fetcher) AddPeer(p Peer, info PeerInfo, have *piece.Bitmap) bool {
	if _, ok := f.blocked[p]; ok {
		return false
	}
	s, ok := f.slotOf[p]
	if !ok {
		if f.present == ^uint64(0) {
			return false
		}
		s = int8(bits.TrailingZeros64(^f.present))
		f.slotOf[p] = s
		f.present |= 1 << s
		f.slots[s] = neighbour{id: p, announced: len(f.news.log)}
	}
	f.slots[s].otherZone = info.OtherZone
	f.setSeeding(s, info.Seeding)
	if have != nil {
		for i := have.Next(0); i >= 0 && i < f.cfg.Pieces; i = have.Next(i + 1) {
			f.addHolder(s, int32(i))
		}
	}
	return true
}

// RemovePeer removes a neighbour and adds all requests to it to Cancels, so that the pieces can be requested from
// others. It does nothing when p is not a neighbour.
func (f *Fetcher) RemovePeer(p Peer) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	for i := len(f.pending.all) - 1; i >= 0; i-- {
		if f.pending.all[i].slot == s {
			f.cancelPending(i)
		}
	}
	delete(f.slotOf, p)
	bit := uint64(1) << s
	f.present &^= bit
	f.seeding &^= bit
	f.impaired &^= bit
	f.stalled &^= bit
	f.useless &^= bit
	for i, h := range f.holders {
		if h&bit != 0 {
			f.holders[i] = h &^ bit
			f.updateOrder(int32(i))
		}
	}
}

// Peers returns the number of neighbours.
func (f *Fetcher) Peers() int { return bits.OnesCount64(f.present) }

// HasPeer reports whether p is a neighbour.
func (f *Fetcher) HasPeer(p Peer) bool { _, ok := f.slotOf[p]; return ok }

// Blocked reports whether p has sent a piece that did not match the piece list.
func (f *Fetcher) Blocked(p Peer) bool { _, ok := f.blocked[p]; return ok }

// Have records that neighbour p has these pieces, so that they can be requested from it. It ignores
// unknown neighbours and pieces beyond the end of the blob.
func (f *Fetcher) Have(p Peer, pieces []uint32) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	for _, i := range pieces {
		if int64(i) < int64(f.cfg.Pieces) {
			f.addHolder(s, int32(i))
		}
	}
}

// Held reports whether a piece can be expected from a neighbour: one that is neither impaired nor stalled has announced
// it.
func (f *Fetcher) Held(piece int) bool { return f.holders[piece]&^(f.impaired|f.stalled) != 0 }

// SetSeeding changes PeerInfo.Seeding of a neighbour. It does nothing for other nodes.
func (f *Fetcher) SetSeeding(p Peer, seeding bool) {
	if s, ok := f.slotOf[p]; ok {
		f.setSeeding(s, seeding)
	}
}

// setSeeding changes PeerInfo.Seeding of the neighbour in slot s.
func (f *Fetcher) setSeeding(s int8, seeding bool) {
	f.seeding &^= 1 << s
	if seeding {
		f.seeding |= 1 << s
	}
}

// SetImpaired records whether neighbour p is known to be slow. Such a neighbour is the last choice for requests. A
// request to it continues, but is overdue as soon as a healthy neighbour has the piece. SetImpaired ignores unknown
// neighbours.
func (f *Fetcher) SetImpaired(p Peer, impaired bool) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	f.impaired &^= 1 << s
	if impaired {
		f.impaired |= 1 << s
	}
}

// isImpaired reports whether the neighbour in slot s is known to be slow.
func (f *Fetcher) isImpaired(s int) bool { return f.impaired&(1<<s) != 0 }

// addHolder records that the neighbour in slot s has a piece.
func (f *Fetcher) addHolder(s int8, piece int32) {
	bit := uint64(1) << s
	if f.holders[piece]&bit != 0 {
		return
	}
	f.holders[piece] |= bit
	f.updateOrder(piece)
	f.useless &^= bit
}

// Load sets how many upload slots p has in use. Peers send this number with their messages. A negative one counts as 0:
// it would attract all requests.
func (f *Fetcher) Load(p Peer, load int) {
	if s, ok := f.slotOf[p]; ok {
		f.slots[s].load = max(0, load)
	}
}

// maxRetry bounds the pause after repeated refusals, unless pieces take more than twice as long.
const maxRetry = 250 * time.Millisecond

// Busy ends a request that neighbour p has refused because all its upload slots are in use. The piece can be requested
// from others at once. p gets no new requests for the time retryAfter; with 0 the Fetcher chooses a time that grows
// with each refusal. It ignores unknown neighbours.
func (f *Fetcher) Busy(p Peer, piece int, now, retryAfter time.Duration) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	if i := f.pending.find(piece, s); i >= 0 {
		f.removePending(i)
	}
	n := &f.slots[s]
	if retryAfter <= 0 {
		retryAfter = max(f.cfg.BusyRetry, f.usual.mean/4) << min(n.refusals, 3)
		retryAfter = min(retryAfter, max(maxRetry, f.usual.mean/2))
		retryAfter += time.Duration(f.rng.Int64N(int64(retryAfter)/2 + 1))
	}
	n.refusals++
	n.busyUntil = max(n.busyUntil, now+retryAfter)
}

// Progress records that bytes of a piece are arriving from neighbour p.
func (f *Fetcher) Progress(p Peer, piece int, now time.Duration) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	for i := range f.pending.all {
		if pd := &f.pending.all[i]; pd.piece == int32(piece) && (pd.slot == s || pd.slot == notRequested) {
			pd.touched = now
		}
	}
}

// Postpone keeps the request to p for a piece from becoming overdue before the time until, because p is sending.
// All swarms share a node's link, so a piece is often late only because it queues behind others. The request still
// becomes overdue when it has taken Config.StallAfter, and four times as long as those to another neighbour.
func (f *Fetcher) Postpone(p Peer, piece int, until time.Duration) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	if i := f.pending.find(piece, s); i >= 0 {
		pd := &f.pending.all[i]
		pd.postponed = min(until, pd.sent+max(f.cfg.StallAfter, 4*f.fastestExcept(s)))
	}
}

// fastestExcept returns the shortest usual time among the neighbours in other slots, or 0 if none is known.
func (f *Fetcher) fastestExcept(slot int8) (fastest time.Duration) {
	for m := f.present &^ (1 << slot); m != 0; m &= m - 1 {
		if usual := f.slots[bits.TrailingZeros64(m)].usual; usual.n > 0 {
			fastest = min(cmp.Or(fastest, usual.mean), usual.mean)
		}
	}
	return fastest
}

// Failed ends a request that neighbour p did not fulfil; the piece can be requested from others at once. why determines
// what happens to p. After Mismatch, p is removed and never added again. After Gone, only this piece is no longer
// requested from p. For all other reasons, p gets no requests for a time that grows with each failure in a row. It
// ignores unknown neighbours.
func (f *Fetcher) Failed(p Peer, piece int, why Reason, now time.Duration) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	if i := f.pending.find(piece, s); i >= 0 {
		f.removePending(i)
	}
	n := &f.slots[s]
	switch why {
	case Mismatch:
		f.blocked[p] = struct{}{}
		f.RemovePeer(p)
		return
	case Gone:
		f.holders[piece] &^= 1 << s
		f.updateOrder(int32(piece))
		return
	}
	n.busyUntil = max(n.busyUntil, now+(100*time.Millisecond)<<min(n.refusals, 6))
	n.refusals++
}

// MarkStalled stops relying on each current neighbour until it sends a piece. Their requests stay open.
func (f *Fetcher) MarkStalled() { f.stalled = f.present }

// Begin sets the time at which the node started to fetch. Starving counts from there until a piece arrives.
func (f *Fetcher) Begin(now time.Duration) { f.lastArrival = now }

// Starving reports whether pieces are missing and none has arrived for Config.StallAfter. The node then also uses
// neighbours that it would rather avoid.
func (f *Fetcher) Starving(now time.Duration) bool {
	return !f.has.Full() && now-f.lastArrival >= f.cfg.StallAfter+f.slack
}

// minSearchWait and maxSearchWait bound the time between two requests for more neighbours.
const (
	minSearchWait = 50 * time.Millisecond
	maxSearchWait = 10 * time.Second
)

// A search bounds how often a node requests more neighbours.
type search struct {
	at   time.Duration // earliest time of the next request
	wait time.Duration // between the last two times
}

// NeedsPeers reports whether to request more neighbours from the owner now: pieces are missing, and the node has fewer
// than Config.FewPeers neighbours or has received nothing for a while. The first call returns false, because the first
// neighbours may still be joining. After each true result, it returns false for a time that grows.
func (f *Fetcher) NeedsPeers(now time.Duration) bool {
	if now < f.search.at || f.has.Full() {
		return false
	}
	if f.Peers() >= f.cfg.FewPeers && !f.Starving(now) {
		return false
	}
	if f.search.at == 0 { // the first neighbours may still be joining
		f.search.at, f.search.wait = now+minSearchWait, minSearchWait
		return false
	}
	f.search.wait = min(2*f.search.wait, maxSearchWait)
	f.search.at = now + f.search.wait
	return true
}
