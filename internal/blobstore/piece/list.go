package piece

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"sync"
	"unicode/utf8"

	"github.com/pullonce/pullonce/internal/oci"
)

// Limits enforced on lists received from peers.
const (
	MinSize  = 1 << 10 // minimum piece size in bytes
	MaxSize  = 4 << 20 // maximum piece size in bytes
	MaxCount = 1 << 18 // maximum pieces per blob (1 TiB at MaxSize)

	MaxBlobSize = MaxCount * MaxSize // maximum blob size in bytes

	maxIssuer      = 255     // maximum issuer length in bytes
	maxSmallPieces = 1 << 15 // maximum pieces per blob if pieces are smaller than the default
)

// SizeFor returns the default piece size in bytes for a blob. Small pieces spread through a swarm faster, but large
// blobs use larger pieces to keep the piece list short. Lists received from peers specify their own piece size.
func SizeFor(blobSize int64) int64 {
	switch {
	case blobSize <= 4<<30:
		return 1 << 20
	case blobSize <= 16<<30:
		return 2 << 20
	default:
		return MaxSize
	}
}

// An ID identifies a piece list. Nodes send it with pieces and announcements to distinguish lists for the same digest.
type ID [16]byte

// String returns the ID in hexadecimal.
func (id ID) String() string { return hex.EncodeToString(id[:]) }

// A Header holds the properties of a list that are fixed when it is issued.
type Header struct {
	Digest    oci.Digest
	Size      int64  // blob size in bytes
	PieceSize int64  // size in bytes of every piece but the last
	Issuer    string // issuing node's ID; empty in a Common list
	Nonce     [8]byte
}

// ID returns the list ID, which is a hash of the header.
func (h Header) ID() ID {
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\n%d\n%d\n%q\n%x", h.Digest, h.Size, h.PieceSize, h.Issuer, h.Nonce))
	return ID(sum[:16])
}

// Count returns the number of pieces. An empty blob has one empty piece.
func (h Header) Count() int {
	if h.Size == 0 {
		return 1
	}
	return int((h.Size + h.PieceSize - 1) / h.PieceSize)
}

// Validate checks that a header received from a peer is well formed and within the size limits. If Size is 0, Digest
// must be the digest of the empty blob. This is checked up front because an empty response completes immediately and
// cannot be aborted if verification fails later.
func (h Header) Validate() error {
	switch {
	case h.Digest.IsZero():
		return fmt.Errorf("piece list has no digest")
	case h.PieceSize < MinSize || h.PieceSize > MaxSize || h.PieceSize%MinSize != 0:
		return fmt.Errorf("invalid piece size %d for %s", h.PieceSize, h.Digest)
	case h.Size < 0 || h.Size > MaxCount*h.PieceSize,
		h.Size == 0 && h.Digest != oci.FromBytes(h.Digest.Algorithm(), nil):
		return fmt.Errorf("invalid blob size %d for %s", h.Size, h.Digest)
	case h.Count() > maxSmallPieces && h.PieceSize < SizeFor(h.Size):
		return fmt.Errorf("the piece list specifies too many small pieces (%d pieces of %d bytes each) for blob %s",
			h.Count(), h.PieceSize, h.Digest)
	case len(h.Issuer) > maxIssuer || !utf8.ValidString(h.Issuer):
		return fmt.Errorf("invalid piece list issuer %.64q for %s", h.Issuer, h.Digest)
	}
	return nil
}

// A List holds a blob's size, piece size and midstates. It grows as the issuing node hashes the blob. It is safe for
// concurrent use.
type List struct {
	header Header
	id     ID
	alg    algorithm

	mu     sync.RWMutex
	states []byte // concatenated midstates, omitting the constant midstate 0
	grown  chan struct{}
}

// Issue returns a list with a unique ID and no midstates. issuer is this node's ID. size and pieceSize must satisfy
// Header.Validate.
func Issue(d oci.Digest, size, pieceSize int64, issuer string) *List {
	h := Header{Digest: d, Size: size, PieceSize: pieceSize, Issuer: issuer}
	_, _ = rand.Read(h.Nonce[:])
	return newList(h)
}

// Common returns an empty list whose ID is the same on every node, because it has no issuer or nonce. Nodes that
// independently download a blob from the upstream therefore form a single swarm, and can exchange pieces without
// switching lists.
func Common(d oci.Digest, size int64) *List {
	return newList(Header{Digest: d, Size: size, PieceSize: SizeFor(size)})
}

// FromHeader validates a header received from a peer and returns an empty list for it. Use Extend to add midstates.
func FromHeader(h Header) (*List, error) {
	if err := h.Validate(); err != nil {
		return nil, err
	}
	return newList(h), nil
}

func newList(h Header) *List {
	return &List{header: h, id: h.ID(), alg: algorithmOf(h.Digest), grown: make(chan struct{})}
}

// Clone returns an independent copy of l.
func (l *List) Clone() *List {
	clone := newList(l.header)
	clone.states = l.Midstates(1)
	return clone
}

// Header returns the properties that were fixed when the list was issued.
func (l *List) Header() Header { return l.header }

// ID returns the list's ID.
func (l *List) ID() ID { return l.id }

// Digest returns the blob's digest.
func (l *List) Digest() oci.Digest { return l.header.Digest }

// Size returns the blob's size in bytes.
func (l *List) Size() int64 { return l.header.Size }

// PieceSize returns the size in bytes of every piece but the last.
func (l *List) PieceSize() int64 { return l.header.PieceSize }

// Count returns the number of pieces, which is at least one.
func (l *List) Count() int { return l.header.Count() }

// Bounds returns the byte offset and length of piece i, which must be in range.
func (l *List) Bounds(i int) (off, n int64) {
	off = int64(i) * l.header.PieceSize
	return off, min(l.header.PieceSize, l.header.Size-off)
}

// Known returns how many pieces, counting from the first, the list can verify so far. It equals Count once all
// midstates are known.
func (l *List) Known() int {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.known()
}

// known is like Known, but the caller must hold mu.
func (l *List) known() int {
	if n := len(l.states) / l.alg.stateSize; n < l.Count()-1 {
		return n
	}
	return l.Count()
}

// Grown returns a channel that is closed when the list gets new midstates.
func (l *List) Grown() <-chan struct{} {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.grown
}

// Midstates returns a concatenated copy of the known midstates, starting at the given index. Midstate i is the hash
// state after i pieces. The result is nil if the index is less than 1 or that midstate is not known.
func (l *List) Midstates(from int) []byte {
	l.mu.RLock()
	defer l.mu.RUnlock()
	at := (from - 1) * l.alg.stateSize
	if from < 1 || at >= len(l.states) {
		return nil
	}
	return bytes.Clone(l.states[at:])
}

// Extend adds concatenated midstates, starting at the given index, and wakes callers waiting on Grown. The input may
// overlap known midstates. If there is a gap or conflict, Extend returns an error and leaves the list unchanged.
func (l *List) Extend(first int, states []byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	size := l.alg.stateSize
	at := (first - 1) * size
	if first < 1 || len(states)%size != 0 || at > len(l.states) {
		return fmt.Errorf("cannot add checksums for blob %s starting at piece %d: "+
			"they are malformed or do not follow the %d checksums already known",
			l.header.Digest, first, len(l.states)/size)
	}
	if at+len(states) > (l.Count()-1)*size {
		return fmt.Errorf("piece list of %s: there are more checksums than pieces", l.header.Digest)
	}

	both := min(len(l.states)-at, len(states))
	if !bytes.Equal(l.states[at:at+both], states[:both]) {
		return fmt.Errorf("piece list of %s: conflicting checksums for the same piece", l.header.Digest)
	}

	if both < len(states) {
		l.states = append(l.states, states[both:]...)
		close(l.grown)
		l.grown = make(chan struct{})
	}
	return nil
}

// Check verifies that the concatenation of parts is piece i, and returns an *oci.MismatchError if its length or hash is
// wrong. The last piece is checked against the blob's digest. Check panics if i >= l.Known().
func (l *List) Check(i int, parts ...[]byte) error {
	off, n := l.Bounds(i)
	for _, part := range parts {
		n -= int64(len(part))
	}
	if n != 0 {
		return &oci.MismatchError{Digest: l.header.Digest, Piece: i}
	}

	start, end := l.boundaryStates(i)
	h := l.alg.resume(start, off)
	for _, part := range parts {
		_, _ = h.Write(part)
	}

	if end != nil && bytes.Equal(l.alg.state(h), end) {
		return nil
	}
	if i == l.Count()-1 && oci.FromHash(l.header.Digest.Algorithm(), h) == l.header.Digest {
		return nil
	}
	return &oci.MismatchError{Digest: l.header.Digest, Piece: i}
}

// boundaryStates returns the midstates before and after piece i. start is nil for the first piece, and end is nil for
// the last one. It panics when the midstate after piece i is not known yet.
func (l *List) boundaryStates(i int) (start, end []byte) {
	l.mu.RLock()
	defer l.mu.RUnlock()

	if i >= l.known() {
		panic(fmt.Sprintf("piece: cannot verify piece %d, only %d checksums are known", i, l.known()))
	}

	size := l.alg.stateSize
	if i > 0 {
		start = l.states[(i-1)*size : i*size]
	}
	if i < l.Count()-1 {
		end = l.states[i*size : (i+1)*size]
	}
	return start, end
}

// MarshalBinary encodes the header and the known midstates for storage or transmission. It never fails.
func (l *List) MarshalBinary() ([]byte, error) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	b := appendText(nil, l.header.Digest.String())
	b = appendText(b, l.header.Issuer)
	b = binary.BigEndian.AppendUint64(b, uint64(l.header.Size))
	b = binary.BigEndian.AppendUint64(b, uint64(l.header.PieceSize))
	b = append(b, l.header.Nonce[:]...)
	return append(b, l.states...), nil
}

// UnmarshalList decodes the output of MarshalBinary. It validates raw, which may come from a peer.
func UnmarshalList(raw []byte) (*List, error) {
	digest, raw, ok1 := cutText(raw)
	issuer, raw, ok2 := cutText(raw)
	if !ok1 || !ok2 || len(raw) < 24 {
		return nil, fmt.Errorf("piece list is truncated")
	}

	d, err := oci.ParseDigest(digest)
	if err != nil {
		return nil, fmt.Errorf("piece list: %w", err)
	}

	h := Header{Digest: d, Issuer: issuer, Nonce: [8]byte(raw[16:24])}
	h.Size = int64(binary.BigEndian.Uint64(raw))
	h.PieceSize = int64(binary.BigEndian.Uint64(raw[8:]))
	l, err := FromHeader(h)
	if err != nil {
		return nil, err
	}

	return l, l.Extend(1, raw[24:])
}

// appendText appends s to b with a length prefix. s must be shorter than 64 KiB.
func appendText(b []byte, s string) []byte {
	return append(binary.BigEndian.AppendUint16(b, uint16(len(s))), s...)
}

// cutText decodes a string written by appendText and returns it with the rest of b. ok is false if b is too short.
func cutText(b []byte) (s string, rest []byte, ok bool) {
	if len(b) < 2 {
		return "", nil, false
	}
	n := int(binary.BigEndian.Uint16(b))
	if len(b) < 2+n {
		return "", nil, false
	}
	return string(b[2 : 2+n]), b[2+n:], true
}
