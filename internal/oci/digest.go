package oci

import (
	"crypto/sha256"
	"crypto/sha512"
	"encoding/hex"
	"fmt"
	"hash"
	"io"
	"strings"
)

// New returns an empty hash of d's algorithm. It panics on the zero Digest.
func (d Digest) New() hash.Hash { return newHash(d.Algorithm()) }

// MarshalText encodes d in the same format as String.
func (d Digest) MarshalText() ([]byte, error) { return []byte(d.text), nil }

// UnmarshalText parses "algorithm:hex" into d. Empty text gives the zero Digest.
func (d *Digest) UnmarshalText(text []byte) error {
	if len(text) == 0 {
		*d = Digest{}
		return nil
	}

	parsed, err := ParseDigest(string(text))
	if err != nil {
		return err
	}
	*d = parsed
	return nil
}

func newHash(algorithm string) hash.Hash {
	switch algorithm {
	case SHA256:
		return sha256.New()
	case SHA512:
		return sha512.New()
	}
	panic("oci: no hash function for algorithm " + algorithm)
}

// hexSize returns the number of hex digits in a digest, or 0 when the algorithm is not supported.
func hexSize(algorithm string) int {
	switch algorithm {
	case SHA256:
		return 2 * sha256.Size
	case SHA512:
		return 2 * sha512.Size
	}
	return 0
}

// isHexDigit is a table, because comparisons of random digits defeat branch prediction, and take five times as long.
var isHexDigit = func() (table [256]bool) {
	for _, c := range "0123456789abcdef" {
		table[c] = true
	}
	return table
}()

func isLowerHex(s string) bool {
	for i := range len(s) {
		if !isHexDigit[s[i]] {
			return false
		}
	}
	return true
}

// Supported digest algorithms, as registered in the OCI image specification 1.1.
const (
	SHA256 = "sha256"
	SHA512 = "sha512"
)

// Digest identifies a blob by algorithm and hash, such as "sha256:" followed by 64 hex digits. The zero value
// represents no digest. Digests are comparable and can be used as map keys.
type Digest struct{ text string }

// ParseDigest parses "algorithm:hex" (OCI image specification, section Digests). It returns ErrDigestInvalid for
// anything but a SHA256 or SHA512 digest.
func ParseDigest(text string) (Digest, error) {
	algorithm, digits, ok := strings.Cut(text, ":")
	if !ok {
		return Digest{}, fmt.Errorf("%w: %.80q has no algorithm", ErrDigestInvalid, text)
	}

	size := hexSize(algorithm)
	if size == 0 {
		return Digest{}, fmt.Errorf("%w: algorithm %.40q is not supported", ErrDigestInvalid, algorithm)
	}
	if len(digits) != size || !isLowerHex(digits) {
		return Digest{}, fmt.Errorf("%w: %s requires %d lower-case hex digits", ErrDigestInvalid, algorithm, size)
	}

	return Digest{text}, nil
}

// MustDigest is like ParseDigest but panics if text is invalid. It is intended for tests and constants.
func MustDigest(text string) Digest {
	d, err := ParseDigest(text)
	if err != nil {
		panic(err)
	}
	return d
}

// FromBytes returns the digest of data. It panics unless algorithm is SHA256 or SHA512.
func FromBytes(algorithm string, data []byte) Digest {
	h := newHash(algorithm)
	_, _ = h.Write(data)
	return FromHash(algorithm, h)
}

// FromHash returns the digest of the bytes written to h, which must implement the given algorithm.
func FromHash(algorithm string, h hash.Hash) Digest {
	return Digest{algorithm + ":" + hex.EncodeToString(h.Sum(nil))}
}

// String returns the digest as text, or "" for the zero Digest.
func (d Digest) String() string { return d.text }

// IsZero reports whether d is the zero Digest.
func (d Digest) IsZero() bool { return d.text == "" }

// Algorithm returns SHA256 or SHA512, or "" for the zero Digest.
func (d Digest) Algorithm() string {
	algorithm, _, _ := strings.Cut(d.text, ":")
	return algorithm
}

// Hex returns the hash in lower-case hex digits.
func (d Digest) Hex() string {
	_, digits, _ := strings.Cut(d.text, ":")
	return digits
}

// ParseDigests parses a list of digests. It returns ParseDigest's error for the first invalid one.
func ParseDigests(texts []string) ([]Digest, error) {
	var digests []Digest
	for _, text := range texts {
		d, err := ParseDigest(text)
		if err != nil {
			return nil, err
		}
		digests = append(digests, d)
	}
	return digests, nil
}

// Strings returns the string form of each value.
func Strings[T fmt.Stringer](values []T) []string {
	texts := make([]string, len(values))
	for i, v := range values {
		texts[i] = v.String()
	}
	return texts
}

// Measure reads from r until the data matches d, and returns the number of bytes read. It therefore tolerates trailing
// data and incorrect declared sizes. expected is the size listed in a manifest, or 0 if unknown. Measure returns a
// *MismatchError if it reaches EOF without a match.
func (d Digest) Measure(r io.Reader, expected int64) (size int64, err error) {
	hash := d.New()
	buffer := make([]byte, 64<<10)

	// Compare after each read instead of waiting for EOF. If the upstream overstated the size, reading past the end of
	// the data would look like an interrupted download, and r would retry it.
	for hex.EncodeToString(hash.Sum(nil)) != d.Hex() {
		if err == io.EOF {
			return 0, &MismatchError{Digest: d, Piece: -1}
		}
		if err != nil {
			return 0, err
		}

		p := buffer
		if size < expected {
			p = p[:min(int64(len(p)), expected-size)]
		}

		var n int
		n, err = r.Read(p)
		_, _ = hash.Write(p[:n])
		size += int64(n)
	}

	return size, nil
}
