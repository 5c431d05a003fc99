package exchange

import (
	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// SetPeerPieces records pieces that live nodes have, so that they are not read from the upstream before those nodes
// have had time to send them.
func (x *Exchange) SetPeerPieces(pieces *piece.Bitmap) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.peerPieces = pieces
}

// ExpectKnown records that all pieces with a midstate are on other nodes.
func (x *Exchange) ExpectKnown() { x.SetPeerPieces(piece.FullBitmap(x.List.Count())) }

// MarkStalled stops relying on other nodes for pieces. Call it when no piece has arrived for too long.
func (x *Exchange) MarkStalled() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.peerPieces = nil
	x.fetcher.MarkStalled()
}

// SetBypassed stops relying on the slow node id for pieces, without cancelling requests to it. An empty id clears the
// bypass.
func (x *Exchange) SetBypassed(id string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.neighbours.bypassed = id
	x.updateImpaired()
}

// missing returns a predicate that reports whether a piece must be downloaded from the upstream: it is not stored, and
// either its midstate is unknown or no neighbour is expected to send it. The caller holds mu while using the predicate.
func (x *Exchange) missing() func(i int) bool {
	known := x.List.Known()
	return func(i int) bool {
		if x.fetcher.Has(i) {
			return false
		}
		if i >= known {
			return true // a peer's piece cannot be verified without a midstate
		}
		if x.fetcher.Held(i) {
			return false
		}
		return x.peerPieces == nil || !x.peerPieces.Has(i)
	}
}

// Gap returns the first range of pieces [from, to) that must be downloaded from the upstream. ok is false if there is
// none.
func (x *Exchange) Gap() (from, to int, ok bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	missing, n := x.missing(), x.List.Count()
	for from < n && !missing(from) {
		from++
	}
	return from, x.endOfGap(from, n), from < n
}

// GapEnd returns the current end of the gap starting at from, capped at to.
func (x *Exchange) GapEnd(from, to int) int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.endOfGap(from, to)
}

// endOfGap returns the first piece in [from, to) that is not needed from the upstream, or to if all are needed. While a
// slow node is bypassed, the gap includes the few pieces that it sent, because skipping each would cost an extra
// request. The caller holds mu.
func (x *Exchange) endOfGap(from, to int) int {
	missing := x.missing()
	if x.neighbours.bypassed != "" {
		for to > from && !missing(to-1) {
			to--
		}
		return to
	}
	for from < to && missing(from) {
		from++
	}
	return from
}
