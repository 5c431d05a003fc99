// Package blobstoretest provides contract tests for every blob store mode (see Run) and helpers that generate test
// blobs (see Data and List). Its functions are safe for concurrent use.
package blobstoretest

import (
	"math/rand/v2"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// PieceSize is the piece size, in bytes, used by List.
const PieceSize = 64 << 10

// Data returns size pseudo-random bytes determined by seed.
func Data(seed uint64, size int) []byte {
	r := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), byte(seed >> 16), byte(seed >> 24), 7})
	data := make([]byte, size)
	_, _ = r.Read(data)
	return data
}

// Digest returns the SHA-256 digest of data.
func Digest(data []byte) oci.Digest { return oci.FromBytes(oci.SHA256, data) }

// List returns a complete piece list for data, with pieces of PieceSize bytes. Each list has a new ID.
func List(t testing.TB, data []byte) *piece.List {
	t.Helper()
	l := piece.Issue(Digest(data), int64(len(data)), PieceSize, "issuer")
	h := piece.NewHasher(l)
	for i := range l.Count() {
		if err := h.Piece(Piece(l, data, i)); err != nil {
			t.Fatalf("hash piece %d: %v", i, err)
		}
	}
	return l
}

// Piece returns piece i of data.
func Piece(l *piece.List, data []byte, i int) []byte {
	off, n := l.Bounds(i)
	return data[off : off+n]
}
