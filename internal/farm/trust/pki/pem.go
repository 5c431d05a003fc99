package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
)

// Types of PEM blocks.
const (
	pemCertificate = "CERTIFICATE"
	pemKey         = "PRIVATE KEY"
)

// EncodeCertificates returns certificates, given in DER form, as PEM text.
func EncodeCertificates(ders [][]byte) []byte {
	var text []byte
	for _, der := range ders {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: pemCertificate, Bytes: der})...)
	}
	return text
}

// DecodeCertificates returns all certificates in PEM text, in DER form. It skips other blocks, such as keys. It does
// not check the certificates. It fails when there is none.
func DecodeCertificates(text []byte) ([][]byte, error) {
	var ders [][]byte
	for {
		block, rest := pem.Decode(text)
		if block == nil {
			break
		}
		if block.Type == pemCertificate {
			ders = append(ders, block.Bytes)
		}
		text = rest
	}
	if len(ders) == 0 {
		return nil, errors.New("no certificate in it")
	}
	return ders, nil
}

// EncodeKey returns a private key as PEM text with PKCS #8 inside.
func EncodeKey(key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("encode a private key: %w", err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: pemKey, Bytes: der}), nil
}

// DecodeKey reads a private key that EncodeKey wrote, and returns the text behind it. It fails when the text does not begin
// with an ECDSA key.
func DecodeKey(text []byte) (key *ecdsa.PrivateKey, rest []byte, err error) {
	block, rest := pem.Decode(bytes.TrimSpace(text))
	if block == nil || block.Type != pemKey {
		return nil, nil, errors.New("no private key in it")
	}
	key, err = parseKey(block.Bytes)
	return key, rest, err
}
