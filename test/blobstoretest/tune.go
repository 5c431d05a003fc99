package blobstoretest

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"

	"github.com/pullonce/pullonce/internal/oci"
)

// Tune changes the last two bytes of data until accept returns true for its digest, for example to find a blob that a
// particular node owns. It hashes the other bytes only once, so a large blob costs no more than one pass.
func Tune(data []byte, accept func(oci.Digest) bool) (oci.Digest, error) {
	if len(data) < 2 {
		return oci.Digest{}, errors.New("the blob has less than two bytes")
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
	return oci.Digest{}, errors.New("no digest was accepted")
}
