package blobstore

import "github.com/pullonce/pullonce/internal/blobstore/piece"

// A pieceSet tracks the readable and verified pieces of a partial blob. It performs no I/O or locking.
type pieceSet struct {
	list     *piece.List
	verified *piece.Bitmap // pieces that can be read and were verified in this process
	resumed  *piece.Bitmap // pieces found on disk that must be verified before they are used
}

func newPieceSet(l *piece.List) *pieceSet {
	n := l.Count()
	return &pieceSet{list: l, verified: piece.NewBitmap(n), resumed: piece.NewBitmap(n)}
}

// has reports whether piece i is verified or can be verified on demand.
func (s *pieceSet) has(i int) bool { return s.verified.Has(i) || s.canVerify(i) }

// canVerify reports whether piece i is on disk awaiting verification and its midstates are known.
func (s *pieceSet) canVerify(i int) bool { return s.resumed.Has(i) && i < s.list.Known() }

// nextToVerify returns the first index i >= from for which canVerify is true, or -1.
func (s *pieceSet) nextToVerify(from int) int {
	if i := s.resumed.Next(from); i < s.list.Known() {
		return i
	}
	return -1
}

// available returns a new bitmap of the readable pieces.
func (s *pieceSet) available() *piece.Bitmap {
	all := s.verified.Clone()
	for i := s.nextToVerify(0); i >= 0; i = s.nextToVerify(i + 1) {
		all.Set(i)
	}
	return all
}

// complete reports whether every piece is either verified or on disk and verifiable.
func (s *pieceSet) complete() bool {
	n := s.list.Count()
	return s.verified.Count()+s.resumed.Count() == n && s.list.Known() == n
}

func (s *pieceSet) add(i int) {
	s.verified.Set(i)
	s.resumed.Clear(i)
}

// remove removes piece i and reports whether it was present.
func (s *pieceSet) remove(i int) bool {
	verified := s.verified.Clear(i)
	resumed := s.resumed.Clear(i)
	return verified || resumed
}

// markUnverified forces piece i to be verified again before use.
func (s *pieceSet) markUnverified(i int) {
	if s.verified.Clear(i) {
		s.resumed.Set(i)
	}
}

// readableEnd returns the end offset of the run of verified pieces starting at i. It excludes the blob's last piece
// until all others are verified, so that a client never finishes downloading a corrupt blob.
func (s *pieceSet) readableEnd(i int) int64 {
	next := s.verified.NextClear(i)
	if next < 0 {
		next = s.list.Count()
	}
	if next == s.list.Count() && !s.verified.Full() {
		next--
	}
	return min(int64(next)*s.list.PieceSize(), s.list.Size())
}
