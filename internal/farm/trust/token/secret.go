package token

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"strconv"
	"strings"
	"time"
)

const (
	secretBytes = 32
	fieldBytes  = 20 // size of a fingerprint or proof
)

// ErrFinishNotSaved means that a rotation has finished, but that the server could not store this on its disk.
var ErrFinishNotSaved = errors.New("the rotation has finished, but may reopen when this server restarts")

// ErrNoRotation means that a server has no token rotation to finish.
var ErrNoRotation = errors.New("no token rotation is open on this server: " +
	"it either has not received its new token, or has already finished the rotation")

// A Secret is the random value from which a farm's keys are derived. It grants full control of the farm.
type Secret struct {
	bytes    [secretBytes]byte
	previous [secretBytes]byte // zero unless the secret was created by Next
}

// NewSecret returns the secret of a new farm.
func NewSecret() Secret {
	var s Secret
	_, _ = rand.Read(s.bytes[:]) // never fails
	return s
}

// Next returns a new secret for the same farm. Its tokens start a rotation on nodes that use the tokens of s.
func (s Secret) Next() Secret {
	next := NewSecret()
	next.previous = s.bytes
	return next
}

// Previous returns the secret that s replaces, and reports whether there is one.
func (s Secret) Previous() (Secret, bool) {
	return Secret{bytes: s.previous}, s.previous != [secretBytes]byte{}
}

func (s Secret) previousFarm() string {
	if previous, ok := s.Previous(); ok {
		return previous.farm()
	}
	return ""
}

// String returns a placeholder, so that the secret is never printed by accident.
func (Secret) String() string { return "the farm's secret" }

// ServerToken returns the farm's only server token.
func (s Secret) ServerToken() Token {
	return Token{farm: s.farm(), previous: s.previousFarm(), secret: s}
}

// NewAgentToken returns an agent token with a new id. If expires is the zero time, the token never expires.
func (s Secret) NewAgentToken(expires time.Time) Token {
	var random [6]byte
	_, _ = rand.Read(random[:]) // never fails
	id := hex.EncodeToString(random[:])
	if !expires.IsZero() {
		id += "-" + strconv.FormatInt(expires.Unix(), 10)
	}
	return Token{farm: s.farm(), previous: s.previousFarm(), id: id, proof: s.proof(id)}
}

// Accepts reports whether id and proof belong to an agent token of this farm. It does not check the expiry.
func (s Secret) Accepts(id, proof string) bool {
	return IsID(id) && hmac.Equal([]byte(proof), []byte(s.proof(id)))
}

func (s Secret) proof(id string) string {
	mac := hmac.New(sha256.New, s.derive("agent tokens"))
	mac.Write([]byte(id))
	return encoding.EncodeToString(mac.Sum(nil)[:fieldBytes])
}

// GossipKey returns the AES-256 key that encrypts gossip.
func (s Secret) GossipKey() []byte { return s.derive("gossip") }

// CAKey returns the private key of the farm's CA. It is a P-256 key, because browsers reject certificates from an
// Ed25519 CA.
func (s Secret) CAKey() *ecdsa.PrivateKey {
	// Retry if the derived value is too large for the curve, which happens about once in four billion attempts.
	for attempt := 0; ; attempt++ {
		key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), s.derive("ca "+strconv.Itoa(attempt)))
		if err == nil {
			return key
		}
	}
}

func (s Secret) farm() string { return Fingerprint(&s.CAKey().PublicKey) }

// derive returns the key for one purpose. The purpose strings must never change, because that would change the keys of
// every farm.
func (s Secret) derive(purpose string) []byte {
	key, err := hkdf.Key(sha256.New, s.bytes[:], nil, "pullonce/1 "+purpose, 32)
	if err != nil {
		panic(err) // happens only if the key length is invalid
	}
	return key
}

// Fingerprint returns a 160-bit hash of a public key, encoded as 32 letters and digits. It returns "" if the key is not
// a P-256 key.
func Fingerprint(key any) string {
	public, ok := key.(*ecdsa.PublicKey)
	if !ok || public == nil || public.Curve != elliptic.P256() { // x509 returns a nil pointer for a point off the curve
		return ""
	}

	raw, err := public.Bytes()
	if err != nil {
		return ""
	}
	sum := sha256.Sum256(raw)
	return encoding.EncodeToString(sum[:fieldBytes])
}

// nodeIDLength is the length of the fingerprint prefix used as a node ID (130 bits).
const nodeIDLength = 26

// NodeID derives a node ID from a public key. It returns "" if the key is not a P-256 key.
func NodeID(key any) string {
	fingerprint := Fingerprint(key)
	return fingerprint[:min(len(fingerprint), nodeIDLength)]
}

// IsNodeID reports whether text is a well-formed node ID.
func IsNodeID(text string) bool {
	return len(text) == nodeIDLength && strings.Trim(text, alphabet) == ""
}
