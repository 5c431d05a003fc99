package auth

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"hash"
	"sync"
)

// A Key identifies a credential in caches. Without the Secret it reveals nothing about the credential.
type Key [sha256.Size]byte

// A Secret derives Keys from credentials using HMAC-SHA256. The HMAC key is random and never leaves the process, so
// Keys are not comparable across processes or restarts.
type Secret struct {
	hashers sync.Pool // of *hasher
}

// A hasher holds reusable state for computing Keys without allocating.
type hasher struct {
	keyed hash.Hash
	part  [512]byte
	sum   Key
}

// NewSecret returns a Secret with a new random key.
func NewSecret() *Secret {
	key := make([]byte, sha256.BlockSize)
	_, _ = rand.Read(key) // never fails
	s := new(Secret)
	s.hashers.New = func() any { return &hasher{keyed: hmac.New(sha256.New, key)} }
	return s
}

// KeyOf returns a keyed hash of c, for use as a cache key in place of the credential. Equal credentials have equal
// Keys. KeyOf leaves no copy of c in memory.
func (s *Secret) KeyOf(c Credential) Key {
	h := s.hashers.Get().(*hasher)
	defer s.hashers.Put(h)

	for text := string(c); text != ""; {
		n := copy(h.part[:], text)
		_, _ = h.keyed.Write(h.part[:n]) // never fails
		text = text[n:]
	}
	h.keyed.Sum(h.sum[:0])
	k := h.sum

	h.keyed.Reset()
	clear(h.part[:])
	return k
}
