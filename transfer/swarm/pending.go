package swarm

import (
	"slices"
	"time"
)

// notRequested is the pendingPiece.slot value for an unsolicited piece.
const notRequested int8 = -1

// A pendingPiece is a piece in flight to this node from one source. A piece can be pending from several sources.
type pendingPiece struct {
	piece         int32
	slot          int8 // the sender's slot, or notRequested
	duplicate     bool // requested while the piece was in flight from another neighbour
	overdue       bool // late, and no longer counted against Config.Outstanding
	outpaced      bool // another neighbour could deliver the piece much sooner; see Fetcher.SetReceived
	wanted        bool // requested because the local client is waiting for it
	sent, touched time.Duration
	postponed     time.Duration // earliest time at which the piece can become overdue
}

// pending holds the pieces in flight.
type pending struct {
	all      []pendingPiece
	perPiece []uint8 // number of pending entries for each piece
	overdue  int     // number of overdue entries
	wanted   int     // number of wanted entries
}

func (p *pending) add(pd pendingPiece) {
	p.all = append(p.all, pd)
	p.perPiece[pd.piece]++
	if pd.wanted {
		p.wanted++
	}
}

// remove deletes and returns entry i, moving the last entry into its place.
func (p *pending) remove(i int) pendingPiece {
	pd := p.all[i]
	last := len(p.all) - 1
	p.all[i] = p.all[last]
	p.all = p.all[:last]

	p.perPiece[pd.piece]--
	if pd.overdue {
		p.overdue--
	}
	if pd.wanted {
		p.wanted--
	}

	return pd
}

func (p *pending) find(piece int, slot int8) int {
	return slices.IndexFunc(p.all, func(pd pendingPiece) bool { return pd.piece == int32(piece) && pd.slot == slot })
}

// addPending records that a piece is in flight. It is not requested again until it is overdue.
func (f *Fetcher) addPending(pd pendingPiece) {
	f.pending.add(pd)
	if pd.slot != notRequested {
		f.slots[pd.slot].inFlight++
	}
	f.updateOrder(pd.piece)
}

// removePending removes pending request i, which allows the piece to be requested again.
func (f *Fetcher) removePending(i int) {
	pd := f.pending.remove(i)
	switch {
	case pd.slot == notRequested:
	case pd.overdue:
		f.slots[pd.slot].late--
	default:
		f.slots[pd.slot].inFlight--
	}
	f.updateOrder(pd.piece)
}

// cancelPending removes the unanswered request i and adds it to Cancels.
func (f *Fetcher) cancelPending(i int) {
	pd := f.pending.all[i]
	f.cancel = append(f.cancel, Request{Peer: f.slots[pd.slot].id, Piece: int(pd.piece), Duplicate: pd.duplicate})
	f.removePending(i)
}

// recordTime adds the duration of request pd to the time estimates. The slot argument identifies the neighbour that
// delivered the piece. If another source delivered it before pd completed, the recorded duration is only a lower bound
// on how long pd would have taken.
func (f *Fetcher) recordTime(pd pendingPiece, slot int8, now time.Duration) {
	if pd.slot == notRequested {
		return
	}

	took := now - pd.sent
	n := &f.slots[pd.slot]

	// A neighbour must not look fast because the last piece is tiny, or because a request was cancelled early.
	isLast := int(pd.piece) == f.cfg.Pieces-1
	endedEarly := pd.slot != slot && !pd.overdue
	if !isLast && !endedEarly {
		n.pieceTime.add(took)
	}
	f.pieceTime.add(took)

	if pd.slot == slot {
		n.failures = 0
		n.busyUntil = 0 // the neighbour now has a free upload slot
		f.stalled &^= 1 << slot
	}
}

// overdueAt returns the time at which a piece becomes overdue. It uses a fixed timeout until four pieces have been
// timed.
func (f *Fetcher) overdueAt(pd *pendingPiece) time.Duration {
	if f.pieceTime.n < 4 {
		return max(pd.postponed, pd.touched+f.cfg.StallAfter/4) + f.slack
	}
	return max(pd.postponed, pd.sent+max(f.pieceTime.limit(), f.cfg.HaveInterval)) + f.slack
}

// expiresAt returns the time at which this node stops waiting for an unsolicited piece.
func (f *Fetcher) expiresAt(pd *pendingPiece) time.Duration {
	return pd.touched + f.cfg.StallAfter + f.slack
}

// hasBetterSource reports whether a piece requested from a degraded or slow neighbour is available from a healthy
// neighbour. Without this check, such a request might never become overdue, because its neighbour inflates the time
// estimate.
func (f *Fetcher) hasBetterSource(pd *pendingPiece) bool {
	if pd.slot == notRequested {
		return false
	}
	if f.slow&(1<<pd.slot) != 0 && f.hasIdleSource(pd.piece) {
		return true
	}
	return f.isDegraded(int(pd.slot)) && f.holders[pd.piece]&^f.degraded != 0
}

// expirePending marks requests as overdue if they are late or have a better source. It also stops waiting for
// unsolicited pieces that have timed out.
func (f *Fetcher) expirePending(now time.Duration) {
	for i := len(f.pending.all) - 1; i >= 0; i-- {
		pd := &f.pending.all[i]
		if !pd.overdue && (now >= f.overdueAt(pd) || pd.outpaced || f.hasBetterSource(pd)) {
			pd.overdue = true
			f.pending.overdue++
			if pd.slot != notRequested {
				f.slots[pd.slot].inFlight--
				f.slots[pd.slot].late++
			}
		}

		if pd.slot == notRequested && now >= f.expiresAt(pd) {
			f.removePending(i)
		}
	}
}
