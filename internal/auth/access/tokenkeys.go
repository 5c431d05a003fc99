package access

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"

	"github.com/go-jose/go-jose/v4"
)

const (
	// maxKeys limits the number of keys tried when verifying a token.
	maxKeys    = 16
	minRSABits = 2048
)

// parseKeys parses and validates a token service's public keys. raw is either a JSON Web Key Set (RFC 7517) or
// PEM-encoded certificates and public keys.
func parseKeys(raw []byte) ([]jose.JSONWebKey, error) {
	parse := parsePEM
	if bytes.HasPrefix(bytes.TrimSpace(raw), []byte("{")) {
		parse = parseJWKS
	}

	keys, err := parse(raw)
	switch {
	case err != nil:
		return nil, err
	case len(keys) == 0:
		return nil, errors.New("no keys found: expected PEM-encoded certificates or public keys, or a JWKS")
	case len(keys) > maxKeys:
		return nil, fmt.Errorf("found %d keys, but at most %d are allowed", len(keys), maxKeys)
	}

	for i, k := range keys {
		if err := checkKey(k); err != nil {
			return nil, fmt.Errorf("key %d: %w", i+1, err)
		}
	}

	return keys, nil
}

func parseJWKS(raw []byte) ([]jose.JSONWebKey, error) {
	var set jose.JSONWebKeySet
	if err := json.Unmarshal(raw, &set); err != nil {
		return nil, fmt.Errorf("invalid JWKS: %w", err)
	}
	return set.Keys, nil
}

// parsePEM returns the public keys in all PEM blocks. Text without any PEM block yields no keys and no error.
func parsePEM(raw []byte) ([]jose.JSONWebKey, error) {
	var keys []jose.JSONWebKey
	for {
		var block *pem.Block
		block, raw = pem.Decode(raw)
		if block == nil {
			return keys, nil
		}

		var key any
		var err error
		switch block.Type {
		case "CERTIFICATE":
			var certificate *x509.Certificate
			if certificate, err = x509.ParseCertificate(block.Bytes); err == nil {
				key = certificate.PublicKey
			}
		case "PUBLIC KEY":
			key, err = x509.ParsePKIXPublicKey(block.Bytes)
		case "RSA PUBLIC KEY":
			key, err = x509.ParsePKCS1PublicKey(block.Bytes)
		default: // also rejects private keys, which must stay on the token service
			err = fmt.Errorf("unsupported PEM block %.40q: expected a certificate or public key", block.Type)
		}
		if err != nil {
			return nil, err
		}

		keys = append(keys, jose.JSONWebKey{Key: key})
	}
}

// checkKey returns an error if k is unsuitable for verifying signatures. It rejects private, symmetric and encryption
// keys, and RSA keys that are too short.
func checkKey(k jose.JSONWebKey) error {
	switch key := k.Key.(type) {
	case *ecdsa.PublicKey, ed25519.PublicKey:
	case *rsa.PublicKey:
		if bits := key.N.BitLen(); bits < minRSABits {
			return fmt.Errorf("the RSA key has %d bits, but at least %d are required", bits, minRSABits)
		}
	default:
		return errors.New("unsupported key type: expected an ECDSA, RSA or Ed25519 public key")
	}

	if k.Use != "" && k.Use != "sig" {
		return fmt.Errorf("the key's `use` field is %.20q: expected `sig`, which indicates a signing key", k.Use)
	}
	return nil
}
