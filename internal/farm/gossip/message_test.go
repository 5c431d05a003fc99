package gossip

import (
	"slices"
	"testing"
)

// FuzzIsBounded checks that no message makes isBounded panic, and that a checksum hides no message from it.
func FuzzIsBounded(f *testing.F) {
	f.Add([]byte{compoundMessage, 2, 0, 1, 0, 1, 0, compressedMessage})
	f.Add(append([]byte{exchangeMessage, 0x81, 0xa5}, "Nodes\x7f"...))
	f.Fuzz(func(t *testing.T, message []byte) {
		if !isBounded(message) && isBounded(slices.Concat([]byte{checksumMessage, 0, 0, 0, 0}, message)) {
			t.Errorf("isBounded(%x) = false, but true with a checksum", message)
		}
	})
}
