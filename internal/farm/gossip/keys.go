package gossip

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/memberlist"
)

const (
	keyBytes = 32 // AES-256
	// maxKeys limits the cost of an invalid message, which is tried with every key. A key rotation needs two. It must be
	// at least the limit of package trust: a node cannot start with more keys on disk.
	maxKeys = 8
)

// Format of memberlist's encrypted messages: a version byte, a nonce, and the output of AES-GCM.
const (
	encryptionVersion = 1
	nonceBytes        = 12
	tagBytes          = 16
)

// keys contains the gossip keys twice: for memberlist, and as ciphers for the filter in front of it.
type keys struct {
	ring *memberlist.Keyring

	mu      sync.Mutex                    // held by set
	ciphers atomic.Pointer[[]cipher.AEAD] // nil or empty: gossip is not encrypted
}

// checkKeys returns an error when there are more than maxKeys keys, or when one has a wrong length.
func checkKeys(list [][]byte) error {
	if len(list) > maxKeys {
		return fmt.Errorf("%d keys: want at most %d", len(list), maxKeys)
	}
	for _, key := range list {
		if len(key) != keyBytes {
			return fmt.Errorf("key of %d bytes: want %d", len(key), keyBytes)
		}
	}
	return nil
}

// newKeys returns keys that encrypt with the first key of list and decrypt with all of them. With an empty list, gossip
// is not encrypted. checkKeys must have accepted list.
func newKeys(list [][]byte) (*keys, error) {
	ring, err := memberlist.NewKeyring(nil, nil)
	if err != nil {
		return nil, err
	}
	k := &keys{ring: ring}
	if len(list) > 0 {
		err = k.set(list)
	}
	return k, err
}

// set replaces all keys: list[0] encrypts, and all keys of list decrypt. Messages encrypted with a key that is in both
// the old and the new list are accepted throughout. It fails when a key has an invalid length; list must not be empty.
func (k *keys) set(list [][]byte) error {
	openers, err := newCiphers(list)
	if err != nil {
		return err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, key := range list {
		if err := k.ring.AddKey(key); err != nil {
			return err
		}
	}
	k.ciphers.Store(&openers)
	if err := k.ring.UseKey(list[0]); err != nil {
		return err
	}
	return k.removeOthers(list)
}

// removeOthers removes the keys that are not in list from memberlist's keyring. It fails when memberlist refuses a
// change. It removes all keys from the first unwanted one on, and adds the wanted ones again: removing a key from the
// middle would be a data race with concurrent readers (memberlist v0.7.0).
func (k *keys) removeOthers(list [][]byte) error {
	all := k.ring.GetKeys()
	wanted := func(key []byte) bool {
		return slices.ContainsFunc(list, func(w []byte) bool { return bytes.Equal(w, key) })
	}
	first := slices.IndexFunc(all, func(key []byte) bool { return !wanted(key) })
	if first < 0 {
		return nil
	}
	for _, key := range slices.Backward(all[first:]) {
		if err := k.ring.RemoveKey(key); err != nil {
			return err
		}
	}
	for _, key := range all[first:] {
		if wanted(key) {
			if err := k.ring.AddKey(key); err != nil {
				return err
			}
		}
	}
	return nil
}

// newCiphers returns an AES-GCM cipher for each key, in the same order. It fails when a key has an invalid length.
func newCiphers(list [][]byte) ([]cipher.AEAD, error) {
	var openers []cipher.AEAD
	for _, key := range list {
		block, err := aes.NewCipher(key)
		if err != nil {
			return nil, err
		}
		opener, err := cipher.NewGCM(block)
		if err != nil {
			return nil, err
		}
		openers = append(openers, opener)
	}
	return openers, nil
}

// enabled reports whether gossip is encrypted.
func (k *keys) enabled() bool {
	openers := k.ciphers.Load()
	return openers != nil && len(*openers) > 0
}

// accepts reports whether one of the keys decrypts and authenticates message, and isBounded accepts the content. before is the
// authenticated data that precedes the message. scratch is memory for the decrypted bytes, which are discarded. It returns
// false for a message without content and for another version of the format: both can make memberlist v0.7.0 panic.
func (k *keys) accepts(message, before, scratch []byte) bool {
	if len(message) <= 1+nonceBytes+tagBytes || message[0] != encryptionVersion {
		return false
	}
	openers := k.ciphers.Load()
	if openers == nil {
		return false
	}
	nonce, sealed := message[1:1+nonceBytes], message[1+nonceBytes:]
	for _, opener := range *openers {
		if plain, err := opener.Open(scratch[:0], nonce, sealed, before); err == nil {
			return isBounded(plain)
		}
	}
	return false
}

// SetKeys replaces the keys of the running gossip. The first key encrypts, all of them decrypt. It fails unless there
// are 1 to 8 keys of 32 bytes. Encryption cannot be switched off again.
//
// To introduce a new key without losing members, call SetKeys three times: with the new key after the old one, before
// it, and alone. All members must finish a step before the next one starts.
func (g *Gossip) SetKeys(list [][]byte) error {
	if len(list) == 0 {
		return fmt.Errorf("set gossip keys: want 1 to %d keys", maxKeys)
	}
	if err := checkKeys(list); err != nil {
		return fmt.Errorf("set gossip keys: %w", err)
	}
	if err := g.keys.set(list); err != nil {
		return fmt.Errorf("set gossip keys: %w", err)
	}
	return nil
}
