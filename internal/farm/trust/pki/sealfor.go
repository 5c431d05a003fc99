package pki

import (
	"crypto/ecdsa"
	"crypto/hpke"
	"fmt"
)

// SealFor encrypts plain for the node with this public key (HPKE, RFC 9180), so that members which forward it cannot
// read it. OpenFor needs the same purpose. SealFor fails when the key is not ECDSA.
func SealFor(public any, purpose string, plain []byte) ([]byte, error) {
	key, ok := public.(*ecdsa.PublicKey)
	if !ok {
		return nil, fmt.Errorf("encrypt %s: the node's key is a %T", purpose, public)
	}
	point, err := key.ECDH()
	if err != nil {
		return nil, fmt.Errorf("encrypt %s: %w", purpose, err)
	}
	to, err := hpke.NewDHKEMPublicKey(point)
	if err != nil {
		return nil, fmt.Errorf("encrypt %s: %w", purpose, err)
	}
	return hpke.Seal(to, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(purpose), plain)
}

// OpenFor decrypts what SealFor has encrypted for the public key of key. It fails with ErrSealed when the key or the
// purpose is another one, or when the data was changed.
func OpenFor(key *ecdsa.PrivateKey, purpose string, sealed []byte) ([]byte, error) {
	exchange, err := key.ECDH()
	if err != nil {
		return nil, fmt.Errorf("decrypt %s: %w", purpose, err)
	}
	private, err := hpke.NewDHKEMPrivateKey(exchange)
	if err != nil {
		return nil, fmt.Errorf("decrypt %s: %w", purpose, err)
	}
	plain, err := hpke.Open(private, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(purpose), sealed)
	if err != nil {
		return nil, fmt.Errorf("decrypt %s: %w", purpose, ErrSealed) // the cause has no more detail
	}
	return plain, nil
}
