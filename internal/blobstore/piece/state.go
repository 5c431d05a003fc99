package piece

import (
	"bytes"
	"crypto/sha256"
	"crypto/sha512"
	"encoding"
	"encoding/binary"
	"fmt"
	"hash"

	"github.com/pullonce/pullonce/internal/oci"
)

// An algorithm describes how one of Go's SHA-2 hashes marshals its state. The encoding consists of a magic string, the
// chaining value, a buffered partial block, and the input length in bytes. Piece sizes are multiples of the block size,
// so the buffer is always empty at a piece boundary.
type algorithm struct {
	magic     string
	stateSize int // size of the chaining value (the midstate) in bytes
	blockSize int
	newHash   func() hash.Hash
}

func algorithmOf(d oci.Digest) algorithm { return algorithmNamed(d.Algorithm()) }

// algorithmNamed returns the algorithm with the given name, defaulting to SHA-256.
func algorithmNamed(name string) algorithm {
	if name == oci.SHA512 {
		return algorithm{"sha\x07", sha512.Size, sha512.BlockSize, sha512.New}
	}
	return algorithm{"sha\x03", sha256.Size, sha256.BlockSize, sha256.New}
}

// resume returns a hash that continues from state, the midstate reached after the given number of input bytes. If state
// is nil, it returns a new hash. It panics if state has the wrong size.
func (a algorithm) resume(state []byte, length int64) hash.Hash {
	h := a.newHash()
	if state == nil {
		return h
	}

	blob := make([]byte, 0, len(a.magic)+a.stateSize+a.blockSize+8)
	blob = append(blob, a.magic...)
	blob = append(blob, state...)
	blob = append(blob, make([]byte, a.blockSize)...)
	blob = binary.BigEndian.AppendUint64(blob, uint64(length))

	if err := h.(encoding.BinaryUnmarshaler).UnmarshalBinary(blob); err != nil {
		panic(fmt.Sprintf("piece: cannot restore hash state: %v", err)) // unreachable: Go keeps the encoding stable
	}
	return h
}

// state returns h's current midstate, which is valid only at a block boundary. It panics if h uses a different
// algorithm.
func (a algorithm) state(h hash.Hash) []byte {
	blob, err := h.(encoding.BinaryMarshaler).MarshalBinary()
	if err != nil || !bytes.HasPrefix(blob, []byte(a.magic)) {
		panic(fmt.Sprintf("piece: cannot read hash state: %v", err))
	}
	return blob[len(a.magic) : len(a.magic)+a.stateSize : len(a.magic)+a.stateSize]
}
