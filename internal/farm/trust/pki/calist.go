package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"
)

// A RootKey is the private key that decides which CAs a farm has: it signs their list, and nothing else. It is made with
// the farm. Operators keep it off the hosts, so that nobody who breaks into one can add a CA.
type RootKey struct{ key *ecdsa.PrivateKey }

// A CAList is the numbered list of a farm's valid CAs. Verify checks it.
type CAList struct {
	// Root is the certificate of the root key in DER form. It identifies the farm, and never changes.
	Root []byte `json:"root,omitempty"`
	// Number grows with each change: a list with a higher number replaces one with a lower number.
	Number uint64 `json:"ca_number,omitempty"`
	// CAs are certificates in DER form. The first CA issues certificates, those of all are valid.
	CAs [][]byte `json:"cas,omitempty"`
	// Signature is that of the root key, of all other fields.
	Signature []byte `json:"ca_signature,omitempty"`
}

// ErrNotSigned is returned when something does not have the signature of the farm's root key or CA that it needs.
var ErrNotSigned = errors.New("is not signed by this farm")

// NewRoot creates the root key of a farm, and its certificate in DER form. It fails only when the standard library
// cannot.
func NewRoot(farm string) (RootKey, []byte, error) {
	key, err := NewKey()
	if err != nil {
		return RootKey{}, nil, fmt.Errorf("make the root key: %w", err)
	}
	now := time.Now()
	template := &x509.Certificate{ // nobody checks its dates
		Subject: pkix.Name{CommonName: farmLabel(farm)}, NotBefore: now.AddDate(-1, 0, 0), NotAfter: now.AddDate(100, 0, 0),
		KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return RootKey{}, nil, fmt.Errorf("make the certificate of the root key: %w", err)
	}
	return RootKey{key}, der, nil
}

// ParseRootKey reads a root key from the PEM text that Text returns. It fails for other text.
func ParseRootKey(text []byte) (RootKey, error) {
	key, _, err := DecodeKey(text)
	if err != nil {
		return RootKey{}, fmt.Errorf("read the root key: %w", err)
	}
	return RootKey{key}, nil
}

// Text returns the key as PEM text.
func (k RootKey) Text() ([]byte, error) { return EncodeKey(k.key) }

// Sign returns the list with a new signature. It fails when Root is the certificate of another key.
func (k RootKey) Sign(l CAList) (CAList, error) {
	if root, err := l.rootKey(); err != nil || !root.Equal(k.key.Public()) {
		return CAList{}, errors.New("sign the list of CAs: this is not the root key of the farm")
	}
	signature, err := ecdsa.SignASN1(rand.Reader, k.key, l.hash())
	if err != nil {
		return CAList{}, fmt.Errorf("sign the list of CAs: %w", err)
	}
	l.Signature = signature
	return l, nil
}

// rootKey returns the public root key. It fails when the certificate is invalid.
func (l CAList) rootKey() (*ecdsa.PublicKey, error) {
	cert, err := x509.ParseCertificate(l.Root)
	if err != nil {
		return nil, fmt.Errorf("read the certificate of the root key: %w", err)
	}
	key, ok := cert.PublicKey.(*ecdsa.PublicKey)
	if !ok {
		return nil, fmt.Errorf("the root key is a %T", cert.PublicKey)
	}
	return key, nil
}

// hash returns the SHA-256 of everything that the root key signs. Lengths are part of it, so that no two lists have the
// same bytes.
func (l CAList) hash() []byte {
	text := []byte("pullonce CA list\x00")
	text = binary.BigEndian.AppendUint64(text, l.Number)
	for _, part := range append([][]byte{l.Root}, l.CAs...) {
		text = binary.BigEndian.AppendUint32(text, uint32(len(part)))
		text = append(text, part...)
	}
	sum := sha256.Sum256(text)
	return sum[:]
}

// Farm returns the fingerprint of the root key's certificate, which identifies the farm.
func (l CAList) Farm() Fingerprint { return FingerprintOf(l.Root) }

// Verify fails with ErrNotSigned unless the root key of the farm with that fingerprint has signed the list.
func (l CAList) Verify(farm Fingerprint) error {
	root, err := l.rootKey()
	if err != nil || l.Farm() != farm || !ecdsa.VerifyASN1(root, l.hash(), l.Signature) {
		return fmt.Errorf("the list of CAs %w", ErrNotSigned)
	}
	return nil
}

// Clone returns a deep copy.
func (l CAList) Clone() CAList {
	l.Root, l.Signature = bytes.Clone(l.Root), bytes.Clone(l.Signature)
	l.CAs = slices.Clone(l.CAs)
	for i := range l.CAs {
		l.CAs[i] = bytes.Clone(l.CAs[i])
	}
	return l
}
