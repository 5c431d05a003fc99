// Package token creates and parses server and agent tokens, and derives the farm's keys.
//
// A server [Token] contains the farm's [Secret]. All keys are derived from the secret, so servers agree on them without
// communicating. An agent token contains an ID, the CA fingerprint and a proof, which is an HMAC of the ID. Any server
// can recompute the proof, so servers need no token list.
//
// Start reading at [NewSecret] and [Parse]. All types are safe for concurrent use.
package token

import (
	"crypto/sha256"
	"encoding/base32"
	"errors"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// An encoded token consists of a prefix, fields and a checksum, separated by dots.
const (
	serverPrefix = "pullonce-server"
	agentPrefix  = "pullonce-agent"
)

// alphabet contains only characters that need no quoting in shells, YAML or URLs.
const alphabet = "abcdefghijklmnopqrstuvwxyz234567"

var encoding = base32.NewEncoding(alphabet).WithPadding(base32.NoPadding)

// Patterns for the fields of an agent token. The ID is 12 random hex digits, optionally followed by the expiry time in
// Unix seconds.
var (
	idPattern    = regexp.MustCompile(`^[0-9a-f]{12}(-[1-9][0-9]{0,11})?$`)
	fieldPattern = regexp.MustCompile(`^[a-z2-7]{32}$`)
)

// Errors returned by Parse. They never include the input, because it may be a secret.
var (
	errNoToken = errors.New("the value is not a token: tokens begin with " +
		serverPrefix + " or " + agentPrefix + "; p2pctl init creates both kinds")
	errMalformed = errors.New("the token is incomplete or mistyped")
)

// A Token is a server token or an agent token. The zero Token is neither. Tokens can be compared with ==. String omits
// the secret.
type Token struct {
	farm      string
	previous  string // the farm whose tokens this one replaces, if any
	secret    Secret // server tokens only
	id, proof string // agent tokens only
}

// Parse parses the text of a token. It ignores white space around the text.
func Parse(text string) (Token, error) {
	text = strings.TrimSpace(text)
	fields := strings.Split(text, ".")

	var t Token
	switch fields[0] {
	case serverPrefix:
		t = parseServer(fields[1:])
	case agentPrefix:
		t = parseAgent(fields[1:])
	default:
		return Token{}, errNoToken
	}

	if t.Text() != text { // this also compares the checksum
		return Token{}, errMalformed
	}
	return t, nil
}

// Resembles reports whether text contains all or most of a token, and so must be kept out of logs and errors.
func Resembles(text string) bool { return tokenStart.MatchString(text) }

var tokenStart = regexp.MustCompile(`(` + serverPrefix + `|` + agentPrefix + `)\.\S*[` + alphabet + `]{20}`)

// parseServer parses the fields after a server token's prefix. It returns the zero Token if they are invalid.
func parseServer(fields []string) Token {
	if len(fields) != 2 && len(fields) != 3 {
		return Token{}
	}

	var secrets [2][secretBytes]byte
	for i, field := range fields[:len(fields)-1] {
		raw, err := encoding.DecodeString(field)
		if err != nil || len(raw) != secretBytes {
			return Token{}
		}
		secrets[i] = [secretBytes]byte(raw)
	}
	return Secret{bytes: secrets[0], previous: secrets[1]}.ServerToken()
}

// parseAgent parses the fields after an agent token's prefix. It returns the zero Token if they are invalid.
func parseAgent(fields []string) Token {
	var previous string
	if len(fields) == 5 && fieldPattern.MatchString(fields[3]) {
		previous = fields[3]
	} else if len(fields) != 4 {
		return Token{}
	}

	id := fields[0]
	farm := fields[1]
	proof := fields[2]
	if !IsID(id) || !fieldPattern.MatchString(farm) || !fieldPattern.MatchString(proof) {
		return Token{}
	}
	return Token{id: id, farm: farm, previous: previous, proof: proof}
}

// Text returns the encoded token, including its secret, or "" for the zero Token. The text ends in a checksum, so that
// a partially written file is never mistaken for another farm's token.
func (t Token) Text() string {
	if t.IsZero() {
		return ""
	}
	text := strings.Join([]string{agentPrefix, t.id, t.farm, t.proof}, ".")
	previous := t.previous
	if t.IsServer() {
		text = serverPrefix + "." + encoding.EncodeToString(t.secret.bytes[:])
		previous = encoding.EncodeToString(t.secret.previous[:])
	}
	if t.previous != "" {
		text += "." + previous
	}
	sum := sha256.Sum256([]byte(text))
	return text + "." + encoding.EncodeToString(sum[:5])
}

// String describes the token without its secret.
func (t Token) String() string {
	switch {
	case t.IsZero():
		return "no token"
	case t.IsServer():
		return "server token"
	}
	return "agent token " + t.id
}

// IsZero reports whether t is the zero Token.
func (t Token) IsZero() bool { return t.farm == "" }

// IsServer reports whether t is a server token.
func (t Token) IsServer() bool { return !t.IsZero() && t.id == "" }

// Farm returns the fingerprint of the farm's CA. All tokens of a farm have the same one.
func (t Token) Farm() string { return t.farm }

// Previous returns the fingerprint of the CA that this token's CA replaces, or "" if there is none.
func (t Token) Previous() string { return t.previous }

// Secret returns the farm's secret. Only a server token has one.
func (t Token) Secret() Secret { return t.secret }

// ID returns an agent token's ID. The ID is not secret.
func (t Token) ID() string { return t.id }

// Proof returns the secret part of an agent token, for Secret.Accepts.
func (t Token) Proof() string { return t.proof }

// IsID reports whether text has the form of an agent token's id.
func IsID(text string) bool { return idPattern.MatchString(text) }

// Expiry returns the expiry time encoded in an agent token ID, or the zero time if the token never expires. Hosts
// cannot join with an expired token.
func Expiry(id string) time.Time {
	_, text, _ := strings.Cut(id, "-")
	seconds, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return time.Time{}
	}
	return time.Unix(seconds, 0).UTC()
}

// Expired reports whether the agent token with this id is past its Expiry.
func Expired(id string) bool {
	expiry := Expiry(id)
	return !expiry.IsZero() && time.Now().After(expiry)
}
