package piece

import (
	"fmt"
	"math/bits"
)

// A Bitmap is a fixed-size bit set of piece numbers. It is not safe for concurrent use.
type Bitmap struct {
	words []uint64
	n     int
	count int
}

// NewBitmap returns an empty set for pieces 0 to n-1.
func NewBitmap(n int) *Bitmap { return &Bitmap{words: make([]uint64, (n+63)/64), n: n} }

// FullBitmap returns the set of all pieces 0 to n-1.
func FullBitmap(n int) *Bitmap {
	b := NewBitmap(n)
	for i := range n {
		b.Set(i)
	}
	return b
}

// BitmapFromBytes decodes the output of Bytes into a bitmap of n pieces. It validates raw, which may come from a peer.
func BitmapFromBytes(n int, raw []byte) (*Bitmap, error) {
	if len(raw) != (n+7)/8 {
		return nil, fmt.Errorf("the piece bitmap has the wrong length for a blob with %d pieces (got %d bytes)",
			n, len(raw))
	}

	b := NewBitmap(n)
	for i, v := range raw {
		b.words[i/8] |= uint64(v) << (i % 8 * 8)
	}
	if n%64 != 0 && b.words[n/64]>>(n%64) != 0 {
		return nil, fmt.Errorf("the piece bitmap refers to pieces beyond the end of the blob, which has %d pieces", n)
	}

	for _, w := range b.words {
		b.count += bits.OnesCount64(w)
	}
	return b, nil
}

// Bytes encodes the set, with piece 0 in the least significant bit of the first byte.
func (b *Bitmap) Bytes() []byte {
	raw := make([]byte, (b.n+7)/8)
	for i := range raw {
		raw[i] = byte(b.words[i/8] >> (i % 8 * 8))
	}
	return raw
}

// Len returns the total number of pieces in the blob.
func (b *Bitmap) Len() int { return b.n }

// Count returns the number of pieces in the set.
func (b *Bitmap) Count() int { return b.count }

// Full reports whether all pieces are in the set.
func (b *Bitmap) Full() bool { return b.count == b.n }

// Has reports whether piece i is in the set. It returns false for numbers outside 0 to Len()-1.
func (b *Bitmap) Has(i int) bool {
	return i >= 0 && i < b.n && b.words[i/64]>>(i%64)&1 == 1
}

// Set adds piece i and reports whether it was new.
func (b *Bitmap) Set(i int) bool {
	if b.Has(i) {
		return false
	}
	b.words[i/64] |= 1 << (i % 64)
	b.count++
	return true
}

// Clear removes piece i and reports whether it was in the set.
func (b *Bitmap) Clear(i int) bool {
	if !b.Has(i) {
		return false
	}
	b.words[i/64] &^= 1 << (i % 64)
	b.count--
	return true
}

// Next returns the first piece i >= from that is in the set, or -1. The argument must not be negative.
func (b *Bitmap) Next(from int) int { return b.scan(from, 0) }

// NextClear is like Next, but finds a piece that is not in the set.
func (b *Bitmap) NextClear(from int) int { return b.scan(from, ^uint64(0)) }

// scan implements Next and NextClear. Pass 0 as flip to find a set bit, or all ones to find a clear bit.
func (b *Bitmap) scan(from int, flip uint64) int {
	for from < b.n {
		w := (b.words[from/64] ^ flip) >> (from % 64)
		if w != 0 {
			if i := from + bits.TrailingZeros64(w); i < b.n {
				return i
			}
			return -1
		}
		from = (from/64 + 1) * 64
	}
	return -1
}

// Clone returns an independent copy.
func (b *Bitmap) Clone() *Bitmap {
	return &Bitmap{words: append([]uint64(nil), b.words...), n: b.n, count: b.count}
}
