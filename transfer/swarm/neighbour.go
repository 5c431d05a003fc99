package swarm

import (
	"cmp"
	"math/bits"
	"slices"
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
	busyUntil time.Duration // earliest time of the next request
	failures  int           // consecutive busy replies and failures
	pieceTime estimate
	announced int // number of haves.log entries already announced
}

// AddPeer adds p as a neighbour, or updates it if it already is one. The have bitmap lists p's pieces and may be nil.
// The caller must send this node's bitmap to p. AddPeer returns false if p is blocked or the Fetcher already has
// MaxNeighbours neighbours.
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
		f.slots[s] = neighbour{id: p, announced: len(f.haves.log)}
	}

	f.slots[s].otherZone = info.OtherZone
	f.setSeeding(s, info.Seeding)
	if have != nil && have.Full() {
		f.whole |= 1 << s
	}
	if have != nil {
		for i := have.Next(0); i >= 0 && i < f.cfg.Pieces; i = have.Next(i + 1) {
			f.addHolder(s, int32(i))
		}
	}

	return true
}

// RemovePeer removes neighbour p. Its pending requests are added to Cancels, and their pieces can be requested from
// other neighbours. RemovePeer does nothing if p is not a neighbour.
func (f *Fetcher) RemovePeer(p Peer) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}

	for i, pd := range slices.Backward(f.pending.all) {
		if pd.slot == s {
			f.cancelPending(i)
		}
	}

	delete(f.slotOf, p)
	bit := uint64(1) << s
	f.present &^= bit
	f.seeding &^= bit
	f.degraded &^= bit
	f.whole &^= bit
	f.slow &^= bit
	f.stalled &^= bit
	f.uninteresting &^= bit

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

// Held reports whether a neighbour that is neither degraded nor stalled has announced the piece.
func (f *Fetcher) Held(piece int) bool { return f.holders[piece]&^(f.degraded|f.stalled) != 0 }

// SetSeeding updates PeerInfo.Seeding for p. It ignores unknown neighbours.
func (f *Fetcher) SetSeeding(p Peer, seeding bool) {
	if s, ok := f.slotOf[p]; ok {
		f.setSeeding(s, seeding)
	}
}

func (f *Fetcher) setSeeding(s int8, seeding bool) {
	f.seeding &^= 1 << s
	if seeding {
		f.seeding |= 1 << s
	}
}

// SetDegraded records whether neighbour p is known to be slow. A degraded neighbour is the last choice for new
// requests. Its pending requests continue, but become overdue as soon as a healthy neighbour has the piece. SetDegraded
// ignores unknown neighbours.
func (f *Fetcher) SetDegraded(p Peer, degraded bool) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	f.degraded &^= 1 << s
	if degraded {
		f.degraded |= 1 << s
	}
}

// SetSlow records whether neighbour p sends much less than this node could receive. A slow neighbour is used only for
// pieces that no lightly loaded holder has. Unlike a degraded neighbour, it still counts for Held, so it never causes
// an upstream download. SetSlow ignores unknown neighbours.
func (f *Fetcher) SetSlow(p Peer, slow bool) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	f.slow &^= 1 << s
	if slow {
		f.slow |= 1 << s
	}
}

// HasHolder reports whether a neighbour had the whole blob when it joined, and is not seeding. Without one, the swarm's
// speed depends on how fast new pieces spread, so an idle link does not mean that a neighbour is slow.
func (f *Fetcher) HasHolder() bool { return f.whole&^f.seeding != 0 }

// hasIdleSource reports whether a lightly loaded holder with no sign of trouble can send the piece.
func (f *Fetcher) hasIdleSource(piece int32) bool {
	for m := f.lightlyLoaded(f.holders[piece] & f.whole &^ (f.slow | f.degraded | f.seeding)); m != 0; m &= m - 1 {
		if n := &f.slots[bits.TrailingZeros64(m)]; n.late == 0 && n.failures == 0 && !n.otherZone {
			return true
		}
	}
	return false
}

func (f *Fetcher) isDegraded(s int) bool { return f.degraded&(1<<s) != 0 }

func (f *Fetcher) addHolder(s int8, piece int32) {
	bit := uint64(1) << s
	if f.holders[piece]&bit != 0 {
		return
	}
	f.holders[piece] |= bit
	f.updateOrder(piece)
	f.uninteresting &^= bit
}

// SetLoad records the number of busy upload slots that p has reported. Negative values are treated as 0, so that a
// faulty peer cannot attract all requests.
func (f *Fetcher) SetLoad(p Peer, load int) {
	if s, ok := f.slotOf[p]; ok {
		f.slots[s].load = max(0, load)
	}
}

// maxBusyBackoff caps the backoff for a busy peer. If transfers are slow, the cap rises to half the mean time per
// piece.
const maxBusyBackoff = 250 * time.Millisecond

// Busy records that p rejected a request because its upload slots are full. The piece can immediately be requested
// elsewhere. Requests to p are paused for retryAfter, or with exponential backoff if retryAfter is 0. Busy ignores
// unknown neighbours.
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
		retryAfter = max(f.cfg.BusyRetry, f.pieceTime.mean/4) << min(n.failures, 3)
		retryAfter = min(retryAfter, max(maxBusyBackoff, f.pieceTime.mean/2))
		retryAfter += time.Duration(f.rng.Int64N(int64(retryAfter)/2 + 1))
	}

	n.failures++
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

// Postpone delays the time at which a request becomes overdue. Call it while p is still sending data, because a late
// piece is often just queued behind other pieces.
//
// The new deadline is at most max(Config.StallAfter, 4*t) after the request was sent, where t is the lowest mean time
// per piece among the other neighbours.
func (f *Fetcher) Postpone(p Peer, piece int, until time.Duration) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}
	if i := f.pending.find(piece, s); i >= 0 {
		pd := &f.pending.all[i]
		pd.postponed = min(until, pd.sent+max(f.cfg.StallAfter, 4*f.fastestOf(f.present&^(1<<s))))
	}
}

// outpacedFactor is how many times longer than a new request elsewhere the rest of a piece may take. With a lower
// factor, neighbours that are merely busy cause duplicate transfers.
const outpacedFactor = 6

// SetReceived records how much data p has sent since the piece was requested, as a multiple of the piece's size. If at
// that rate the piece needs much longer than a request to another neighbour, the request becomes overdue.
//
// A deadline alone cannot detect a slow neighbour in time, because a small blob has few pieces, and all of them are
// requested at the start. The rule applies only when no other piece can be requested. Before then, a duplicate would
// take bandwidth from a new piece.
func (f *Fetcher) SetReceived(p Peer, piece int, pieces float64, now time.Duration) {
	s, ok := f.slotOf[p]
	i := f.pending.find(piece, s)
	if !ok || i < 0 || f.pending.all[i].duplicate {
		return
	}

	pd := &f.pending.all[i]
	elsewhere := f.fastestOf(f.holders[piece] &^ (f.seeding | f.degraded | 1<<s))
	elapsed := now - pd.sent - f.slack
	if elsewhere == 0 || elapsed < elsewhere {
		return
	}

	// The neighbour sends all requested pieces concurrently, so each gets a share of the data.
	done := pieces / float64(f.slots[s].inFlight+f.slots[s].late)
	pd.outpaced = !f.HasCandidates() && elapsed.Seconds()*(1-done) > outpacedFactor*elsewhere.Seconds()*done
}

// fastestOf returns the lowest mean time per piece of the given neighbours, or 0 if none is known.
func (f *Fetcher) fastestOf(peers uint64) (fastest time.Duration) {
	for m := peers; m != 0; m &= m - 1 {
		if pieceTime := f.slots[bits.TrailingZeros64(m)].pieceTime; pieceTime.n > 0 {
			fastest = min(cmp.Or(fastest, pieceTime.mean), pieceTime.mean)
		}
	}
	return fastest
}

// Failed records that a request to p failed, so the piece can immediately be requested elsewhere. Mismatch blocks p
// permanently, Gone removes p as a source for this piece only, and any other reason causes exponential backoff. Failed
// ignores unknown neighbours.
func (f *Fetcher) Failed(p Peer, piece int, reason Reason, now time.Duration) {
	s, ok := f.slotOf[p]
	if !ok {
		return
	}

	if i := f.pending.find(piece, s); i >= 0 {
		f.removePending(i)
	}

	n := &f.slots[s]
	switch reason {
	case Mismatch:
		f.blocked[p] = struct{}{}
		f.RemovePeer(p)
		return
	case Gone:
		f.holders[piece] &^= 1 << s
		f.updateOrder(int32(piece))
		return
	}

	n.busyUntil = max(n.busyUntil, now+(100*time.Millisecond)<<min(n.failures, 6))
	n.failures++
}

// MarkStalled marks all current neighbours as stalled, so that Held ignores each one until it delivers a piece. Pending
// requests are not cancelled.
func (f *Fetcher) MarkStalled() { f.stalled = f.present }

// Begin records when the download started. Until the first piece arrives, Starving measures the wait from this time.
func (f *Fetcher) Begin(now time.Duration) { f.lastArrival = now }

// Starving reports whether pieces are missing and none has arrived for Config.StallAfter. A starving node falls back to
// less preferred neighbours.
func (f *Fetcher) Starving(now time.Duration) bool {
	return !f.has.Full() && now-f.lastArrival >= f.cfg.StallAfter+f.slack
}

// minSearchWait and maxSearchWait bound the time between two requests for more neighbours.
const (
	minSearchWait = 50 * time.Millisecond
	maxSearchWait = 10 * time.Second
)

// A search holds the backoff state for requesting more neighbours.
type search struct {
	at   time.Duration // earliest time of the next request
	wait time.Duration // current backoff interval
}

// NeedsPeers reports whether the node should ask the owner for more neighbours, because it is starving or has fewer
// than Config.MinPeers. It returns false for a short initial period so that the first neighbours can connect. After
// that, it spaces out requests with exponential backoff.
func (f *Fetcher) NeedsPeers(now time.Duration) bool {
	if now < f.search.at || f.has.Full() {
		return false
	}
	if f.Peers() >= f.cfg.MinPeers && !f.Starving(now) {
		return false
	}

	if f.search.at == 0 { // the first neighbours may still be joining
		f.search.at = now + minSearchWait
		f.search.wait = minSearchWait
		return false
	}

	f.search.wait = min(2*f.search.wait, maxSearchWait)
	f.search.at = now + f.search.wait
	return true
}
