package exchange

import (
	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// SetPeerPieces records which pieces are available from live peers. To give the peers time to send these pieces, Gap
// excludes them until MarkStalled is called.
func (x *Exchange) SetPeerPieces(pieces *piece.Bitmap) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.peerPieces = pieces
}

// ExpectKnown marks every piece with a known midstate as available from peers, so that it is not downloaded from the
// upstream.
func (x *Exchange) ExpectKnown() { x.SetPeerPieces(piece.FullBitmap(x.List.Count())) }

// MarkStalled makes the pieces that were expected from peers eligible for download from the upstream. Call it when no
// piece has arrived for too long.
func (x *Exchange) MarkStalled() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.peerPieces = nil
	x.fetcher.MarkStalled()
}

// SetBypassed marks node id as too slow to rely on for pieces. Requests already sent to the node are not cancelled. An
// empty id clears the mark.
func (x *Exchange) SetBypassed(id string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.neighbours.bypassed = id
	x.updateImpaired()
}

// missing returns a function that reports whether piece i must be downloaded from the upstream. The caller must hold mu
// while using the function.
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
	missing := x.missing()
	n := x.List.Count()
	for from < n && !missing(from) {
		from++
	}
	return from, x.endOfGap(from, n), from < n
}

// GapEnd returns the exclusive end of the gap at the start of the piece range [from, to).
func (x *Exchange) GapEnd(from, to int) int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.endOfGap(from, to)
}

// endOfGap implements GapEnd. While a slow node is bypassed, the gap extends to the last missing piece, because
// skipping the available pieces in between would cost extra upstream requests. The caller holds mu.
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
