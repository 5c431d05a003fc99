package piece

import (
	"hash"

	"github.com/pullonce/pullonce/internal/oci"
)

// StateAfter writes complete blocks to the SHA-256 hash h and returns its intermediate state.
func StateAfter(h hash.Hash, blocks []byte) []byte {
	_, _ = h.Write(blocks)
	return algorithmOf(oci.Digest{}).state(h)
}
