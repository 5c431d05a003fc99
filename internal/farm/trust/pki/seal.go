package pki

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
)

// A SealKey encrypts the farm's secrets, on disk and in the catalog. Neither fmt nor slog prints it.
type SealKey [32]byte

// sealVersion is the first byte of encrypted data: AES-256-GCM with a random nonce in front.
const sealVersion = 1

// ErrSealed is returned when data cannot be decrypted: it was encrypted with another key or for another purpose, or it is
// damaged.
var ErrSealed = errors.New("encrypted with another key, for another purpose, or damaged")

// NewSealKey returns a new random key.
func NewSealKey() SealKey {
	var k SealKey
	_, _ = rand.Read(k[:]) // never fails
	return k
}

// Format implements fmt.Formatter without showing the key.
func (k SealKey) Format(s fmt.State, _ rune) { _, _ = s.Write([]byte("[seal key]")) }

// LogValue implements slog.LogValuer without showing the key.
func (k SealKey) LogValue() slog.Value { return slog.StringValue("[seal key]") }

// Seal encrypts plain. Unseal needs the same purpose, so one secret cannot be put in the place of another.
func (k SealKey) Seal(purpose string, plain []byte) []byte {
	return k.aead().Seal([]byte{sealVersion}, nil, plain, []byte(purpose))
}

// Unseal decrypts data that Seal has encrypted with the same key and purpose. It fails with ErrSealed when key or
// purpose differ or the data was changed.
func (k SealKey) Unseal(purpose string, sealed []byte) ([]byte, error) {
	if len(sealed) == 0 || sealed[0] != sealVersion {
		return nil, fmt.Errorf("decrypt %s: %w", purpose, ErrSealed)
	}
	plain, err := k.aead().Open(nil, nil, sealed[1:], []byte(purpose))
	if err != nil {
		return nil, fmt.Errorf("decrypt %s: %w", purpose, ErrSealed) // the cause has no more detail
	}
	return plain, nil
}

// aead returns the AES-256-GCM cipher for this key, with random nonces.
func (k SealKey) aead() cipher.AEAD {
	block, err := aes.NewCipher(k[:])
	if err != nil {
		panic(err) // a key of 32 bytes is always valid
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err) // AES always works with GCM
	}
	return aead
}
