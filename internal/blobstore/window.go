package blobstore

import (
	"slices"
	"time"
)

// A window keeps pieces of a partial blob in memory when the disk cannot store them. It holds a
// bounded number of pieces: those that readers and other nodes need next. The slowest of them that
// still moves decides where the window begins. A reader that has stalled does not hold back the
// others; it may miss pieces, see GoneError.
//
// Positions of readers are recorded from the start, since the disk may fail at any time. The owner
// of a window locks it.
type window struct {
	set      *pieceSet
	stall    time.Duration // after this time without progress a reader counts as stalled
	capacity func() int64  // bytes that the window may hold now
	readers  map[*position]struct{}
	peers    int // the first piece that other nodes need from here; -1 for none
	last     int // where the window began when somebody last needed a piece
	pieces   map[int][]byte
	cause    error // why the disk is not used; nil while it is
}

// A position is the offset of one reader in a partial blob.
type position struct {
	off     int64     // of the next byte that it reads
	moved   time.Time // when it last asked for bytes or took some
	waiting bool      // it waits for a piece now, so it has not stalled
}

func newWindow(set *pieceSet, stall time.Duration, capacity func() int64) *window {
	return &window{set: set, stall: stall, capacity: capacity, readers: make(map[*position]struct{}), peers: -1, pieces: make(map[int][]byte)}
}

// active reports whether new pieces are kept in memory.
func (w *window) active() bool { return w.cause != nil }

// room returns how many pieces the window may hold: at least two, since a reader could not move otherwise.
func (w *window) room() int { return int(max(2, w.capacity()/w.set.list.PieceSize())) }

// accepts reports whether piece i may be written. Pieces after the window would take the memory that readers need.
// Pieces before it are accepted, since a node that hashes in order must see them.
func (w *window) accepts(i int) bool {
	if !w.active() {
		return true
	}
	_, to := w.bounds()
	return i < to
}

// bounds returns the pieces that the window has room for: from is the first one, and to the one after the last. Pieces
// on disk need no room.
func (w *window) bounds() (from, to int) {
	from = w.needed()
	to = from
	for left := w.room(); to < w.set.list.Count() && left > 0; to++ {
		if !w.set.verified.Has(to) || w.pieces[to] != nil {
			left--
		}
	}
	return from, to
}

// needed returns the first piece that a reader or another node still needs. It ignores readers that have stalled, unless
// nobody else needs a piece. While nobody needs any, the window stays where it was: a client may be about to read.
func (w *window) needed() int {
	count, proven := w.set.list.Count(), w.set.proven
	moving, lowest := count, count
	for at := range w.readers {
		first := min(int(at.off/w.set.list.PieceSize()), count-1)
		if first == count-1 && !proven.Full() {
			first = max(0, proven.NextClear(0)) // the last piece can be read only after all others were verified
		}
		lowest = min(lowest, first)
		if at.waiting || time.Since(at.moved) < w.stall {
			moving = min(moving, first)
		}
	}
	if w.peers >= 0 {
		moving = min(moving, w.peers)
	}
	if moving == count {
		moving = lowest
	}
	if moving < count {
		w.last = moving
	}
	return w.last
}

// add stores a copy of a verified piece, and removes others when the window is full. It returns ErrOutsideWindow when
// the window does not accept the piece now. If all readers have passed the piece and there is no room, add only marks
// it as proven, and does not store it.
func (w *window) add(i int, parts [][]byte) error {
	if w.set.verified.Has(i) {
		return nil
	}
	if !w.accepts(i) {
		return ErrOutsideWindow
	}
	w.set.proven.Set(i)
	from, to := w.bounds()
	if i < from && len(w.pieces) >= w.room() {
		return nil
	}
	for len(w.pieces) >= w.room() {
		w.removeOne(from, to)
	}
	w.pieces[i] = slices.Concat(parts...)
	w.set.verified.Set(i)
	return nil
}

// removeOne removes the piece that readers need least. That is the lowest one if it lies before from, or else the
// highest one if it lies at to or later, or else the lowest.
func (w *window) removeOne(from, to int) {
	lowest, highest := w.set.list.Count(), -1
	for i := range w.pieces {
		lowest, highest = min(lowest, i), max(highest, i)
	}
	victim := lowest
	if lowest >= from && highest >= to {
		victim = highest
	}
	delete(w.pieces, victim)
	w.set.verified.Clear(victim)
}

// at returns the bytes from offset off to the end of its piece when that piece is in memory, and nil otherwise.
func (w *window) at(off int64) []byte {
	i := int(off / w.set.list.PieceSize())
	start, _ := w.set.list.Bounds(i)
	if kept := w.pieces[i]; kept != nil {
		return kept[off-start:]
	}
	return nil
}

// diskEnd shortens the range from off to end so that it ends before the first piece that is in memory or has left it.
// The file has a hole there.
func (w *window) diskEnd(off, end int64) int64 {
	size := w.set.list.PieceSize()
	for i := int(off / size); int64(i)*size < end && w.active(); i++ {
		if w.pieces[i] != nil || !w.set.verified.Has(i) {
			return max(off, int64(i)*size)
		}
	}
	return end
}
