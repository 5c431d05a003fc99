package piece_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

func randomBytes(n int) []byte {
	r := rand.NewChaCha8([32]byte{1})
	b := make([]byte, n)
	_, _ = r.Read(b)
	return b
}

// completeList hashes every piece of data and returns the resulting piece list.
func completeList(t *testing.T, algorithm string, data []byte, pieceSize int64) *piece.List {
	t.Helper()
	l := piece.Issue(oci.FromBytes(algorithm, data), int64(len(data)), pieceSize, "n1")
	h := piece.NewHasher(l)
	for i := range l.Count() {
		if err := h.Piece(pieceData(l, data, i)); err != nil {
			t.Fatalf("hashing piece %d failed: %v", i, err)
		}
	}
	return l
}

func pieceData(l *piece.List, data []byte, i int) []byte {
	off, n := l.Bounds(i)
	return data[off : off+n]
}

func TestCheckAcceptsPiecesInAnyOrder(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		for _, size := range []int{0, 1, 1023, 1024, 1025, 4096, 10_000} {
			data := randomBytes(size)
			l := completeList(t, algorithm, data, 1024)
			for _, i := range rand.Perm(l.Count()) {
				if err := l.Check(i, pieceData(l, data, i)); err != nil {
					t.Errorf("%s blob of %d bytes: verifying piece %d failed: %v", algorithm, size, i, err)
				}
			}
		}
	}
}

// A flipped bit fails verification only for the piece that contains it (P2).
func TestCheckRejectsOnlyCorruptPiece(t *testing.T) {
	data := randomBytes(10_000)
	l := completeList(t, oci.SHA256, data, 1024)
	data[5000] ^= 1

	for i := range l.Count() {
		err := l.Check(i, pieceData(l, data, i))
		if bad, ok := errors.AsType[*oci.MismatchError](err); ok != (i == 4) || ok && bad.Piece != 4 {
			t.Errorf("Check(%d) = %v; want a MismatchError only for piece 4", i, err)
		}
	}
}

// A peer cannot hide a modified blob by computing the piece hashes from the modified data, because the last piece is
// verified against the blob's digest (P2).
func TestCheckDetectsForgedHashesAtLastPiece(t *testing.T) {
	data, forged := randomBytes(10_000), randomBytes(10_000)
	forged[77] ^= 1
	l := piece.Issue(oci.FromBytes(oci.SHA256, data), int64(len(data)), 1024, "liar")

	h := piece.NewHasher(l)
	for i := range l.Count() {
		err := h.Piece(pieceData(l, forged, i))
		if last := i == l.Count()-1; last != (err != nil) {
			t.Fatalf("hashing piece %d of a modified blob returned %v; want an error only for the last piece", i, err)
		}
	}

	for i := range l.Count() {
		if err := l.Check(i, pieceData(l, forged, i)); (err != nil) != (i == l.Count()-1) {
			t.Errorf("verifying piece %d of a modified blob returned %v; want an error only for the last piece", i, err)
		}
	}
}

// Extend adds intermediate hash states (midstates) received from another node. It rejects gaps, conflicting states and
// states beyond the last piece.
func TestListExtendValidatesHashStates(t *testing.T) {
	data := randomBytes(10_000)
	l := completeList(t, oci.SHA256, data, 1024)
	other, err := piece.FromHeader(l.Header())
	if err != nil || other.ID() != l.ID() || other.Known() != 0 {
		t.Fatalf("list created from a header has ID %v and %d known pieces (error: %v); want ID %v and no pieces",
			other.ID(), other.Known(), err, l.ID())
	}

	grown := other.Grown()
	states := l.Midstates(1)
	if err := other.Extend(1, states[:3*32]); err != nil || other.Known() != 3 {
		t.Fatalf("list has %d known pieces after adding 3 hash states (error: %v); want 3", other.Known(), err)
	}
	select {
	case <-grown:
	default:
		t.Error("Grown channel is open after Extend; want it closed")
	}

	if err := other.Extend(5, states[4*32:]); err == nil {
		t.Error("Extend that skips a piece = nil; want an error")
	}

	wrong := bytes.Clone(states[:32])
	wrong[0] ^= 1
	if err := other.Extend(2, wrong); err == nil {
		t.Error("Extend with a conflicting hash state = nil; want an error")
	}

	if err := other.Extend(2, states[32:]); err != nil || other.Known() != l.Count() {
		t.Fatalf("fully extended list has %d known pieces (error: %v); want %d", other.Known(), err, l.Count())
	}
	if err := other.Extend(l.Count(), states[:32]); err == nil {
		t.Error("Extend past the last piece = nil; want an error")
	}
}

func TestHasherResumesAtAnyPiece(t *testing.T) {
	data := randomBytes(10_000)
	l := completeList(t, oci.SHA512, data, 1024)
	for k := range l.Count() {
		resumed, _ := piece.FromHeader(l.Header())
		if k > 0 {
			if err := resumed.Extend(1, l.Midstates(1)[:k*64][:min(k, l.Count()-1)*64]); err != nil {
				t.Fatal(err)
			}
		}

		h := piece.NewHasher(resumed)
		if h.Next() != k {
			t.Fatalf("hasher resumed at piece %d; want piece %d", h.Next(), k)
		}
		for i := k; i < l.Count(); i++ {
			if err := h.Piece(pieceData(l, data, i)); err != nil {
				t.Fatalf("after resuming at piece %d, hashing piece %d failed: %v", k, i, err)
			}
		}
	}
}

// The expected state is the intermediate hash value H(1) from NIST's two-block SHA-256 example for FIPS 180-4
// (SHA256.pdf, message "abcdbcde…nopq").
func TestIntermediateHashStateMatchesNISTVector(t *testing.T) {
	want := []byte{
		0x85, 0xe6, 0x55, 0xd6, 0x41, 0x7a, 0x17, 0x95, 0x33, 0x63, 0x37, 0x6a, 0x62, 0x4c, 0xde, 0x5c,
		0x76, 0xe0, 0x95, 0x89, 0xca, 0xc5, 0xf8, 0x11, 0xcc, 0x4b, 0x32, 0xc1, 0xf2, 0x0e, 0x53, 0x3a,
	}

	// The example's first block is the message with its padding; hashing that block as data gives H(1).
	block := make([]byte, 64)
	copy(block, "abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq\x80")
	got := piece.StateAfter(sha256.New(), block)
	if !bytes.Equal(got, want) {
		t.Errorf("state after the first block = %x; want %x", got, want)
	}
}

func FuzzUnmarshalList(f *testing.F) {
	data := randomBytes(5000)
	l := piece.Issue(oci.FromBytes(oci.SHA256, data), 5000, 1024, "n1")
	raw, _ := l.MarshalBinary()
	f.Add(raw)
	f.Add([]byte{})

	f.Fuzz(func(t *testing.T, raw []byte) {
		l, err := piece.UnmarshalList(raw)
		if err != nil {
			return
		}
		again, err := l.MarshalBinary()
		if err != nil || !bytes.Equal(raw, again) {
			t.Errorf("round trip of %x = %x, %v; want the same bytes", raw, again, err)
		}
	})
}

func FuzzBitmapFromBytes(f *testing.F) {
	f.Add(9, []byte{1, 1})
	f.Fuzz(func(t *testing.T, n int, raw []byte) {
		if n < 0 || n > 1<<16 {
			return
		}
		b, err := piece.BitmapFromBytes(n, raw)
		if err != nil {
			return
		}
		if !bytes.Equal(b.Bytes(), raw) {
			t.Errorf("round trip of %x = %x; want the same bytes", raw, b.Bytes())
		}

		count := 0
		for i := b.Next(0); i >= 0; i = b.Next(i + 1) {
			count++
		}
		for i := b.NextClear(0); i >= 0; i = b.NextClear(i + 1) {
			count++
		}
		if count != n {
			t.Errorf("Next and NextClear visited %d bits; want %d", count, n)
		}
	})
}

func BenchmarkCheck(b *testing.B) {
	data := randomBytes(4 << 20)
	l := piece.Issue(oci.FromBytes(oci.SHA256, data), int64(len(data)), 1<<20, "n1")
	h := piece.NewHasher(l)
	for i := range l.Count() {
		_ = h.Piece(pieceData(l, data, i))
	}

	b.SetBytes(1 << 20)
	for b.Loop() {
		if err := l.Check(2, pieceData(l, data, 2)); err != nil {
			b.Fatal(err)
		}
	}
}
