package trust

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"strings"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// A Token lets a node join a farm. It has an id, a secret that is never sent, and an anchor, by which the joining node
// recognizes the farm. Only Text shows the secret; fmt and slog do not. The zero Token is no token.
type Token struct {
	id     [8]byte
	secret [32]byte
	anchor anchor
}

// A token's text is tokenPrefix and then, in base64url without padding: version, id, secret, the fingerprint and the number
// of the anchor, and a CRC-32 of all of these. The checksum tells a mistyped token from an unknown one.
const (
	tokenPrefix  = "p2p1."
	tokenVersion = 1
	tokenLen     = 1 + 8 + 32 + 32 + 4 + 4 // bytes
)

var tokenEncoding = base64.RawURLEncoding.Strict()

// newToken returns a random token for the farm with that anchor.
func newToken(a anchor) Token {
	t := Token{anchor: a}
	_, _ = rand.Read(t.id[:])     // never fails
	_, _ = rand.Read(t.secret[:]) // never fails
	return t
}

// ParseToken parses the text of a join token, and ignores white space around it. It fails when the text is no token,
// has a wrong length or checksum, or is of an unknown version. Errors do not contain the text, because it is secret.
func ParseToken(text string) (Token, error) {
	text, ok := strings.CutPrefix(strings.TrimSpace(text), tokenPrefix)
	if !ok {
		return Token{}, fmt.Errorf("not a join token: it begins with %q", tokenPrefix)
	}
	if len(text) != tokenEncoding.EncodedLen(tokenLen) {
		return Token{}, fmt.Errorf("not a join token: it has %d characters after %q, want %d", len(text), tokenPrefix, tokenEncoding.EncodedLen(tokenLen))
	}
	raw, err := tokenEncoding.DecodeString(text)
	// The decoder skips line ends, so the result may be too short.
	if err != nil || len(raw) != tokenLen || binary.BigEndian.Uint32(raw[tokenLen-4:]) != crc32.ChecksumIEEE(raw[:tokenLen-4]) {
		return Token{}, errors.New("not a join token: it was mistyped")
	}
	if raw[0] != tokenVersion {
		return Token{}, fmt.Errorf("join token of version %d: this node knows %d", raw[0], tokenVersion)
	}
	var t Token
	copy(t.id[:], raw[1:])
	copy(t.secret[:], raw[9:])
	copy(t.anchor.farm[:], raw[41:])
	t.anchor.number = uint64(binary.BigEndian.Uint32(raw[73:]))
	return t, nil
}

// Text returns the token with its secret, as an operator hands it to a new node.
func (t Token) Text() string {
	raw := append([]byte{tokenVersion}, t.id[:]...)
	raw = append(raw, t.secret[:]...)
	raw = append(raw, t.anchor.farm[:]...)
	raw = binary.BigEndian.AppendUint32(raw, uint32(t.anchor.number))
	raw = binary.BigEndian.AppendUint32(raw, crc32.ChecksumIEEE(raw))
	return tokenPrefix + tokenEncoding.EncodeToString(raw)
}

// ID returns the token's id in hex. It is no secret.
func (t Token) ID() string { return hex.EncodeToString(t.id[:]) }

// Fingerprint returns the fingerprint of the farm's root key.
func (t Token) Fingerprint() pki.Fingerprint { return t.anchor.farm }

// String returns the token's id, without the secret.
func (t Token) String() string { return "token " + t.ID() }

// Format implements fmt.Formatter without showing the secret.
func (t Token) Format(s fmt.State, _ rune) { _, _ = s.Write([]byte(t.String())) }

// LogValue implements slog.LogValuer without showing the secret.
func (t Token) LogValue() slog.Value { return slog.StringValue(t.String()) }

// proof returns the hash of the token's secret. The catalog stores this hash instead of the secret. The hash alone is
// enough to join; see mac.
func (t Token) proof() [32]byte {
	return sha256.Sum256(append([]byte("pullonce join token\x00"), t.secret[:]...))
}

// mac returns the HMAC of a certificate request, with t.proof as the key. It shows the farm that the sender has the token.
func (t Token) mac(csr []byte) []byte {
	proof := t.proof()
	return tokenMAC(proof[:], csr)
}

// tokenMAC returns the HMAC-SHA256 of a certificate request. proof is the hash of the token's secret, which the farm has.
func tokenMAC(proof, csr []byte) []byte {
	mac := hmac.New(sha256.New, proof)
	_, _ = mac.Write(csr) // never fails
	return mac.Sum(nil)
}

// isTokenID reports whether a text can be the id of a token.
func isTokenID(text string) bool {
	raw, err := hex.DecodeString(text)
	return err == nil && len(raw) == len(Token{}.id)
}
