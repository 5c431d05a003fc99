package swarm

import (
	"math/bits"
	"time"
)

// lightLoad is the maximum number of uploads in progress on a lightly loaded peer. Such peers are preferred even if
// busier peers have rarer pieces.
const lightLoad = 2

// Next returns up to budget requests and marks them as pending. The caller must send all of them. The slice is valid
// until the next call, and is empty if the node has all pieces.
func (f *Fetcher) Next(now time.Duration, budget int) []Request {
	f.requests = f.requests[:0]
	f.expirePending(now)
	if f.wantedSince == never {
		f.wantedSince = now
	}
	if f.has.Full() || !f.canRequest() {
		return nil
	}

	free := f.available(now)
	for len(f.requests) < budget && f.canRequest() {
		r, ok := f.pickRequest(free, now)
		if !ok {
			break
		}

		f.requests = append(f.requests, r)
		if s := f.slotOf[r.Peer]; f.slots[s].inFlight+f.slots[s].late >= f.requestsPerPeer() {
			free &^= 1 << s
		}
	}

	return f.requests
}

// Cancels returns the requests that are no longer needed because another source was faster or the peer has left. The
// driver should ignore responses to them. The slice is valid until the next method call.
func (f *Fetcher) Cancels() []Request {
	c := f.cancel
	f.cancel = f.cancel[:0]
	return c
}

// NextWake returns the time at which the driver should next call Next, Haves and NeedsPeers, unless an event occurs
// first. It returns false if no wakeup is needed. Call NextWake after those three methods, or the result may be in the
// past.
func (f *Fetcher) NextWake(now time.Duration) (time.Duration, bool) {
	at := f.haves.due
	for i := range f.pending.all {
		pd := &f.pending.all[i]
		if !pd.overdue {
			at = min(at, f.overdueAt(pd))
		}
		if pd.slot == notRequested {
			at = min(at, f.expiresAt(pd))
		}
	}

	if !f.has.Full() {
		more := max(f.lastArrival+f.cfg.StallAfter+f.slack, f.search.at)
		if f.Peers() < f.cfg.MinPeers {
			more = f.search.at
		}
		if more > now { // if already due, NeedsPeers has handled it
			at = min(at, more)
		}
	}

	if !f.has.Full() && f.canRequest() {
		for m := f.present; m != 0; m &= m - 1 {
			if b := f.slots[bits.TrailingZeros64(m)].busyUntil; b > now {
				at = min(at, b)
			}
		}

		seederAt := f.wantedSince + f.seederDelay()
		if f.wantedSince != never && seederAt > now && f.needsSeeder(seederAt) {
			at = min(at, seederAt)
		}
		if f.idleSince != never && f.seeding != 0 && f.idleSince+f.seederDelay() > now {
			at = min(at, f.idleSince+f.seederDelay())
		}
	}

	return at, at != never
}

// seederDelay returns how long to wait for other neighbours before falling back to a seeding one.
func (f *Fetcher) seederDelay() time.Duration { return f.cfg.SeederDelay + f.slack }

// SetOutstanding changes Config.Outstanding without affecting requests in flight.
func (f *Fetcher) SetOutstanding(requests int) { f.cfg.Outstanding = requests }

// canRequest reports whether Config.Outstanding allows another request.
func (f *Fetcher) canRequest() bool {
	return f.Outstanding() < f.cfg.Outstanding && len(f.pending.all) < 3*f.cfg.Outstanding
}

// requestsPerPeer returns the per-peer concurrency limit, which is higher when there are few neighbours.
func (f *Fetcher) requestsPerPeer() int {
	n := max(bits.OnesCount64(f.present&^f.seeding), 1)
	return min(max(2, (2*f.cfg.Outstanding+n-1)/n), f.cfg.Outstanding)
}

// available returns the neighbours that are neither in backoff nor at the requestsPerPeer limit.
func (f *Fetcher) available(now time.Duration) uint64 {
	free := f.present
	limit := f.requestsPerPeer()
	for m := f.present; m != 0; m &= m - 1 {
		s := bits.TrailingZeros64(m)
		n := &f.slots[s]
		if n.busyUntil > now || n.inFlight+n.late >= limit {
			free &^= 1 << s
		}
	}

	return free
}

// pickRequest chooses the next request to one of the free neighbours and marks it as pending. It returns false if there
// is nothing to request. In order of preference, it chooses:
//
//  1. A duplicate of an overdue request.
//  2. A piece from a neighbour that is not seeding.
//  3. A piece from a seeding neighbour, after Config.SeederDelay.
func (f *Fetcher) pickRequest(free uint64, now time.Duration) (Request, bool) {
	peers := free &^ f.seeding
	if r, ok := f.pickDuplicate(peers, now); ok {
		return r, true
	}
	if len(f.pending.all) >= 2*f.cfg.Outstanding { // reserve the remaining capacity for duplicates
		return Request{}, false
	}

	if piece, from, ok := f.pickPiece(peers); ok {
		f.idleSince = never
		s := f.bestPeer(f.holders[piece] & from)
		if f.slow&(1<<s) != 0 && f.hasIdleSource(piece) {
			return f.pickRequest(free&^(1<<s), now)
		}
		return f.request(piece, s, now, pendingPiece{wanted: f.wanted.has(int(piece))}), true
	}
	if f.needsSeeder(now) && free&f.seeding&f.holders[f.wanted.from] != 0 {
		return f.requestFromSeeder(int32(f.wanted.from), free, now), true
	}

	if f.idleSince == never {
		f.idleSince = now
	}
	if f.seeding == 0 || now-f.idleSince < f.seederDelay() || f.Outstanding() > 0 {
		return Request{}, false
	}

	if piece, ok := f.rarest(free & f.seeding); ok {
		return f.requestFromSeeder(piece, free, now), true
	}
	return Request{}, false
}

// needsSeeder reports whether the local client's next piece is available only from seeding peers, and the client has
// waited for at least Config.SeederDelay.
func (f *Fetcher) needsSeeder(now time.Duration) bool {
	i := f.wanted.from
	return f.seeding != 0 && i < f.wanted.to && f.wantedSince <= now && now-f.wantedSince >= f.seederDelay() &&
		f.order.has(int32(i)) && f.holders[i]&^f.seeding == 0
}

// requestFromSeeder makes a last-resort request. One of the free neighbours must be seeding and have the piece.
func (f *Fetcher) requestFromSeeder(piece int32, free uint64, now time.Duration) Request {
	r := f.request(piece, f.bestPeer(f.holders[piece]&free&f.seeding), now,
		pendingPiece{wanted: f.wanted.has(int(piece))})
	r.LastResort = true
	return r
}

// lightlyLoaded returns the subset of peers that have few uploads in progress. They are preferred because idle upload
// bandwidth is a swarm's main source of inefficiency.
func (f *Fetcher) lightlyLoaded(peers uint64) uint64 {
	var q uint64
	for m := peers; m != 0; m &= m - 1 {
		s := bits.TrailingZeros64(m)
		if n := &f.slots[s]; n.load+n.inFlight <= lightLoad {
			q |= 1 << s
		}
	}
	return q
}

// pickDuplicate requests an overdue piece from a second neighbour, chosen among the free neighbours in this zone. It
// returns false if none of them has such a piece.
func (f *Fetcher) pickDuplicate(free uint64, now time.Duration) (Request, bool) {
	if f.pending.overdue == 0 {
		return Request{}, false
	}

	for m := free; m != 0; m &= m - 1 {
		if s := bits.TrailingZeros64(m); f.slots[s].otherZone {
			free &^= 1 << s
		}
	}

	for i := range f.pending.all {
		if !f.pending.all[i].overdue {
			continue
		}
		piece := f.pending.all[i].piece
		if int(piece) >= f.known {
			continue
		}

		others := f.holders[piece] & free
		if others&f.slow != 0 && f.hasIdleSource(piece) {
			others &^= f.slow
		}
		for j := range f.pending.all {
			if pd := &f.pending.all[j]; pd.piece == piece {
				if !pd.overdue {
					others = 0
				} else if pd.slot != notRequested {
					others &^= 1 << pd.slot
				}
			}
		}

		if others != 0 {
			return f.request(piece, f.bestPeer(others), now, pendingPiece{duplicate: true}), true
		}
	}

	return Request{}, false
}

// pickPiece chooses the next piece to request from the given peers, and returns the candidate senders. It prefers a
// piece that the local client is waiting for, then the rarest piece on a lightly loaded peer, then the rarest piece
// overall.
func (f *Fetcher) pickPiece(peers uint64) (piece int32, from uint64, ok bool) {
	if f.pending.wanted < f.cfg.WantedOutstanding {
		for i := f.wanted.from; i < f.wanted.to; i++ {
			if f.order.has(int32(i)) && f.holders[i]&peers != 0 {
				return int32(i), peers, true
			}
		}
	}

	if light := f.lightlyLoaded(peers); light != peers {
		if piece, ok = f.rarest(light); ok {
			return piece, light, true
		}
	}

	piece, ok = f.rarest(peers)
	return piece, peers, ok
}

// rarest returns the rarest requestable piece that the given peers have, breaking ties randomly. If there is none, it
// marks the peers as uninteresting to avoid repeating the search.
func (f *Fetcher) rarest(peers uint64) (int32, bool) {
	if peers&^f.uninteresting == 0 || f.order.count == 0 {
		return 0, false
	}

	for c := 1; c <= MaxNeighbours; c++ {
		b := f.order.buckets[c]
		if len(b) == 0 {
			continue
		}

		start := f.rng.IntN(len(b))
		for _, piece := range b[start:] {
			if f.holders[piece]&peers != 0 {
				return piece, true
			}
		}
		for _, piece := range b[:start] {
			if f.holders[piece]&peers != 0 {
				return piece, true
			}
		}
	}

	f.uninteresting |= peers
	return 0, false
}

// bestPeer returns the slot of the best neighbour in a non-empty set. It avoids slow neighbours, then prefers the
// lowest load, then the local zone. Ties are broken randomly.
func (f *Fetcher) bestPeer(peers uint64) int8 {
	var found int8
	least := int(^uint(0) >> 1)
	same := 0
	for m := peers; m != 0; m &= m - 1 {
		s := bits.TrailingZeros64(m)
		n := &f.slots[s]
		cost := (n.load + n.inFlight) << 1
		if n.otherZone {
			cost++
		}
		if f.isSlow(n) || (f.degraded|f.slow)&(1<<s) != 0 {
			cost += 1 << 20
		}

		switch {
		case cost < least:
			least = cost
			same = 1
			found = int8(s)
		case cost == least:
			same++
			if f.rng.IntN(same) == 0 {
				found = int8(s)
			}
		}
	}

	return found
}

// isSlow reports whether a neighbour has an overdue request or takes more than twice the average time per piece.
func (f *Fetcher) isSlow(n *neighbour) bool {
	if n.late > 0 {
		return true
	}
	return n.pieceTime.n >= 2 && n.pieceTime.mean > 2*f.pieceTime.mean
}

// request creates a request to the neighbour in slot s and marks it as pending. The caller sets only pd.wanted and
// pd.duplicate.
func (f *Fetcher) request(piece int32, s int8, now time.Duration, pd pendingPiece) Request {
	pd.piece = piece
	pd.slot = s
	pd.sent = now
	pd.touched = now
	f.addPending(pd)
	return Request{Peer: f.slots[s].id, Piece: int(piece), Duplicate: pd.duplicate}
}
