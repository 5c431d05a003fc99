package piece

import (
	"encoding"
	"encoding/binary"
	"fmt"
	"hash"

	"github.com/pullonce/pullonce/internal/oci"
)

// midstateInterval is the number of bytes between the midstates that a ListBuilder records. Every piece size returned
// by SizeFor is a multiple of it, so the builder does not need the blob's size in advance.
const midstateInterval = 1 << 20

// A ListBuilder computes the piece list for a stream whose size and digest are not known in advance. It is not safe for
// concurrent use.
type ListBuilder struct {
	algorithm string
	alg       algorithm
	hash      hash.Hash
	size      int64
	states    []byte
}

// NewListBuilder returns an empty ListBuilder. algorithm must be oci.SHA256 or oci.SHA512.
func NewListBuilder(algorithm string) *ListBuilder {
	alg := algorithmNamed(algorithm)
	return &ListBuilder{algorithm: algorithm, alg: alg, hash: alg.newHash()}
}

// Algorithm returns the hash algorithm.
func (t *ListBuilder) Algorithm() string { return t.algorithm }

// Size returns how many bytes were hashed.
func (t *ListBuilder) Size() int64 { return t.size }

// Write hashes data and stores the midstate after every midstateInterval bytes of the blob. It never fails.
func (t *ListBuilder) Write(data []byte) (int, error) {
	n := len(data)
	for len(data) > 0 {
		part := data[:min(int64(len(data)), midstateInterval-t.size%midstateInterval)]
		_, _ = t.hash.Write(part)
		t.size += int64(len(part))
		data = data[len(part):]

		if t.size%midstateInterval == 0 {
			t.states = append(t.states, t.alg.state(t.hash)...)
		}
	}

	return n, nil
}

// Digest returns the digest of the data written so far.
func (t *ListBuilder) Digest() oci.Digest { return oci.FromHash(t.algorithm, t.hash) }

// List returns the complete piece list for the data written so far. issuer is this node's ID.
func (t *ListBuilder) List(issuer string) (*List, error) {
	h := Header{Digest: t.Digest(), Size: t.size, PieceSize: SizeFor(t.size)}
	if err := h.Validate(); err != nil {
		return nil, err
	}

	l := Issue(h.Digest, h.Size, h.PieceSize, issuer)
	stride := int(h.PieceSize / midstateInterval)
	size := t.alg.stateSize
	states := make([]byte, 0, (l.Count()-1)*size)
	for i := 1; i < l.Count(); i++ {
		at := (i*stride - 1) * size
		states = append(states, t.states[at:at+size]...)
	}

	return l, l.Extend(1, states)
}

// MarshalBinary encodes the hash state and all midstates, so that hashing can continue after a restart.
// UnmarshalListBuilder decodes them.
func (t *ListBuilder) MarshalBinary() ([]byte, error) {
	state, err := t.hash.(encoding.BinaryMarshaler).MarshalBinary()
	if err != nil {
		return nil, fmt.Errorf("encode hash state: %w", err)
	}
	b := appendText(nil, t.algorithm)
	b = binary.BigEndian.AppendUint64(b, uint64(t.size))
	b = appendText(b, string(state))
	return append(b, t.states...), nil
}

// UnmarshalListBuilder decodes the output of MarshalBinary and returns a ListBuilder that continues after the
// last byte hashed.
func UnmarshalListBuilder(raw []byte) (*ListBuilder, error) {
	name, raw, ok := cutText(raw)
	supported := name == oci.SHA256 || name == oci.SHA512
	if !ok || len(raw) < 8 || !supported {
		return nil, fmt.Errorf("hash state is truncated or uses an unsupported algorithm (%.20q)", name)
	}

	t := NewListBuilder(name)
	t.size = int64(binary.BigEndian.Uint64(raw))
	state, states, ok := cutText(raw[8:])
	if !ok || t.size < 0 || int64(len(states)) != t.size/midstateInterval*int64(t.alg.stateSize) {
		return nil, fmt.Errorf("hash state for %d bytes of data is truncated", t.size)
	}

	if err := t.hash.(encoding.BinaryUnmarshaler).UnmarshalBinary([]byte(state)); err != nil {
		return nil, fmt.Errorf("decode hash state: %w", err)
	}
	t.states = append(t.states, states...)
	return t, nil
}
