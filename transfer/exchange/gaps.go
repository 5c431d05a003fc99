package exchange

import (
	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// SetElsewhere records pieces that live nodes have, so that they are not read from the upstream before those nodes have
// had time to send them.
func (x *Exchange) SetElsewhere(pieces *piece.Bitmap) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.elsewhere = pieces
}

// ExpectKnown records that all pieces with a midstate are on other nodes.
func (x *Exchange) ExpectKnown() { x.SetElsewhere(piece.FullBitmap(x.List.Count())) }

// MarkStalled stops waiting for the pieces of other nodes, because none has arrived for too long.
func (x *Exchange) MarkStalled() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.elsewhere = nil
	x.fetcher.MarkStalled()
}

// SetBypassed stops relying on the pieces of the slow node id, without cancelling requests to it. An empty id undoes
// that.
func (x *Exchange) SetBypassed(id string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.neighbours.bypassed = id
	x.noteImpaired()
}

// missing returns a function that reports whether a piece must be read from the upstream. That is the case when the
// piece is not here, and either its midstate is unknown or no neighbour can be expected to send it. The caller holds mu
// for as long as it uses the function.
func (x *Exchange) missing() func(i int) bool {
	known := x.List.Known()
	return func(i int) bool {
		if x.fetcher.Has(i) {
			return false
		}
		if i >= known {
			return true // without a midstate no piece can be accepted from a node
		}
		if x.fetcher.Held(i) {
			return false
		}
		return x.elsewhere == nil || !x.elsewhere.Has(i)
	}
}

// Gap returns the first run of pieces that must be read from the upstream, from up to, not including, to. ok is false
// when there is none.
func (x *Exchange) Gap() (from, to int, ok bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	missing, n := x.missing(), x.List.Count()
	for from < n && !missing(from) {
		from++
	}
	return from, x.endOfGap(from, n), from < n
}

// GapEnd returns where the gap that begins at from ends now, and at most to.
func (x *Exchange) GapEnd(from, to int) int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.endOfGap(from, to)
}

// endOfGap returns the first piece in [from, to) that need not be read from the upstream, or to. While a slow node is
// bypassed, the gap includes the few pieces that it has sent, because each of them would cost one more request. The
// caller holds mu.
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
