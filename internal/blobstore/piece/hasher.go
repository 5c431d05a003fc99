package piece

import (
	"fmt"
	"hash"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Hasher builds a List by hashing a blob's pieces in order.
type Hasher struct {
	list *List
	hash hash.Hash
	next int
}

// NewHasher returns a Hasher that resumes after l's last known midstate. If l has no midstates, the Hasher starts with
// the first piece.
func NewHasher(l *List) *Hasher {
	l.mu.RLock()
	defer l.mu.RUnlock()
	size := l.alg.stateSize
	next := len(l.states) / size
	var state []byte
	if next > 0 {
		state = l.states[(next-1)*size : next*size]
	}
	return &Hasher{list: l, hash: l.alg.resume(state, int64(next)*l.PieceSize()), next: next}
}

// Next returns the number of the next piece to hash. After the last piece it returns the list's
// Count.
func (h *Hasher) Next() int { return h.next }

// Piece hashes data, which must be the entire next piece, and appends the resulting midstate to the list. Corruption is
// detected only at the last piece, where Piece returns an *oci.MismatchError if the digest does not match.
func (h *Hasher) Piece(data []byte) error {
	if _, n := h.list.Bounds(h.next); h.next >= h.list.Count() || int64(len(data)) != n {
		return fmt.Errorf("cannot hash piece %d of blob %s: the piece has an unexpected length (%d bytes)",
			h.next, h.list.Digest(), len(data))
	}

	_, _ = h.hash.Write(data)
	h.next++

	d := h.list.Digest()
	if h.next < h.list.Count() {
		return h.list.Extend(h.next, h.list.alg.state(h.hash))
	}
	if oci.FromHash(d.Algorithm(), h.hash) != d {
		return &oci.MismatchError{Digest: d, Piece: -1}
	}
	return nil
}
