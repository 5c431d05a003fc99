package swarm

import (
	"slices"
	"time"
)

// notRequested stands for the slot of a neighbour in a pendingPiece that this node did not request.
const notRequested int8 = -1

// A pendingPiece is a piece in flight to this node from one source. The same piece can be in flight from several.
type pendingPiece struct {
	piece         int32
	slot          int8 // of the neighbour, or notRequested
	duplicate     bool // requested while the piece was in flight from another neighbour
	overdue       bool // takes longer than usual; it no longer counts against Config.Outstanding
	wanted        bool // requested because the local client waits for it
	sent, touched time.Duration
	postponed     time.Duration // it is not overdue before this time
}

// pending holds the pieces in flight.
type pending struct {
	all     []pendingPiece
	ways    []uint8 // for each piece of the blob the number of elements in all
	overdue int     // number of elements in all that are overdue
	wanted  int     // number of elements in all that are wanted
}

// add adds an element and updates the counters.
func (p *pending) add(pd pendingPiece) {
	p.all = append(p.all, pd)
	p.ways[pd.piece]++
	if pd.wanted {
		p.wanted++
	}
}

// remove deletes the element at index i, updates the counters, and returns the element. The last element moves to index
// i.
func (p *pending) remove(i int) pendingPiece {
	pd := p.all[i]
	last := len(p.all) - 1
	p.all[i] = p.all[last]
	p.all = p.all[:last]
	p.ways[pd.piece]--
	if pd.overdue {
		p.overdue--
	}
	if pd.wanted {
		p.wanted--
	}
	return pd
}

// find returns the index of a piece that is in flight from the neighbour in a slot, and -1 when it is not.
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

// removePending ends the pending request at index i, and updates the neighbour's counters. The piece may then be
// requested again.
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

// cancelPending ends the pending request at index i, which has no response yet, and adds it to Cancels.
func (f *Fetcher) cancelPending(i int) {
	pd := f.pending.all[i]
	f.cancel = append(f.cancel, Request{Peer: f.slots[pd.slot].id, Piece: int(pd.piece), Duplicate: pd.duplicate})
	f.removePending(i)
}

// recordTime adds the duration of the request pd to the average times of its neighbour and of all neighbours. slot is
// the neighbour from which the piece has arrived. If pd went to another one, its duration is a lower bound, because
// that one has not responded yet. If the neighbour of pd has sent the piece, its pause, refusals and stalls are
// forgotten. recordTime does nothing for a piece that was not requested.
func (f *Fetcher) recordTime(pd pendingPiece, slot int8, now time.Duration) {
	if pd.slot == notRequested {
		return
	}
	took := now - pd.sent
	n := &f.slots[pd.slot]
	n.usual.add(took)
	f.usual.add(took)
	if pd.slot == slot {
		n.refusals = 0
		n.busyUntil = 0 // the piece has freed an upload slot there
		f.stalled &^= 1 << slot
	}
}

// overdueAt returns the time at which a piece counts as overdue. Before four pieces have arrived, this is a quarter of
// Config.StallAfter after the last byte.
func (f *Fetcher) overdueAt(pd *pendingPiece) time.Duration {
	if f.usual.n < 4 {
		return max(pd.postponed, pd.touched+f.cfg.StallAfter/4) + f.slack
	}
	return max(pd.postponed, pd.sent+max(f.usual.limit(), f.cfg.HaveEvery)) + f.slack
}

// expiresAt returns the time at which this node stops waiting for a piece that it has not requested.
func (f *Fetcher) expiresAt(pd *pendingPiece) time.Duration {
	return pd.touched + f.cfg.StallAfter + f.slack
}

// hasBetterSource reports whether a piece is in flight from an impaired neighbour although a healthy one has it.
// overdueAt misses this case: the impaired neighbour's own pieces have made the usual time long.
func (f *Fetcher) hasBetterSource(pd *pendingPiece) bool {
	return pd.slot != notRequested && f.isImpaired(int(pd.slot)) && f.holders[pd.piece]&^f.impaired != 0
}

// expirePending marks requests as overdue that take longer than usual or have a better source. It stops waiting for a
// piece that Expect has announced and that does not come, so that the piece can be requested.
func (f *Fetcher) expirePending(now time.Duration) {
	for i := len(f.pending.all) - 1; i >= 0; i-- {
		pd := &f.pending.all[i]
		if !pd.overdue && (now >= f.overdueAt(pd) || f.hasBetterSource(pd)) {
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
