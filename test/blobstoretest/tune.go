package blobstoretest

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"

	"github.com/pullonce/pullonce/internal/oci"
)

// Tune varies the last two bytes of data, in place, until accept returns true for the resulting digest. Use it, for
// example, to create a blob that a particular node owns. The rest of data is hashed only once, so Tune is fast even for
// large blobs.
func Tune(data []byte, accept func(oci.Digest) bool) (oci.Digest, error) {
	if len(data) < 2 {
		return oci.Digest{}, errors.New("blob is shorter than two bytes")
	}

	head, tail := data[:len(data)-2], data[len(data)-2:]
	headSum := sha256.New()
	headSum.Write(head)
	for i := range 1 << 16 {
		binary.BigEndian.PutUint16(tail, uint16(i))
		sum, err := headSum.(hash.Cloner).Clone()
		if err != nil {
			return oci.Digest{}, err
		}
		sum.Write(tail)
		if d := oci.MustDigest(fmt.Sprintf("sha256:%x", sum.Sum(nil))); accept(d) {
			return d, nil
		}
	}

	return oci.Digest{}, errors.New("all candidate digests were rejected")
}
