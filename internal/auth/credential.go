package auth

import (
	"encoding/base64"
	"errors"
	"log/slog"
	"strings"
)

// MaxCredential is the maximum size of a Credential in bytes. It is larger than any token seen in practice.
const MaxCredential = 16 << 10

// A Credential is the value of a Basic or Bearer Authorization header. It is printed as "[secret]" in logs and errors.
// Convert it to a string to get the actual value.
type Credential string

// Errors returned by ParseCredential. They never include the credential.
var (
	// ErrMalformed reports that the credential violates the syntax of its scheme.
	ErrMalformed = errors.New("malformed Authorization header")
	// ErrScheme reports that the scheme is neither Basic nor Bearer.
	ErrScheme = errors.New("unsupported authorization scheme: expected Basic or Bearer")
)

// ParseCredential parses an Authorization header value according to RFC 7617 (Basic) or RFC 6750 (Bearer). It
// normalizes the scheme's case and the spaces after it, so results can be compared with ==. It checks only the syntax,
// and returns ErrScheme or ErrMalformed for invalid input.
func ParseCredential(text string) (Credential, error) {
	scheme, rest, ok := strings.Cut(text, " ")
	rest = strings.TrimLeft(rest, " ")
	switch {
	case len(text) > MaxCredential || scheme == "":
		return "", ErrMalformed
	case !strings.EqualFold(scheme, "Basic") && !strings.EqualFold(scheme, "Bearer"):
		return "", ErrScheme
	case !ok:
		return "", ErrMalformed
	case strings.EqualFold(scheme, "Bearer"):
		if !isToken(rest) {
			return "", ErrMalformed
		}
		return Credential("Bearer " + rest), nil
	}

	c := Credential("Basic " + rest)
	if _, _, ok := c.Basic(); !ok {
		return "", ErrMalformed
	}
	return c, nil
}

// isToken reports whether text matches the b64token syntax of RFC 6750.
func isToken(text string) bool {
	body := strings.TrimRight(text, "=")
	return body != "" && !strings.ContainsFunc(body, func(r rune) bool {
		lower := r >= 'a' && r <= 'z'
		upper := r >= 'A' && r <= 'Z'
		digit := r >= '0' && r <= '9'
		return !lower && !upper && !digit && !strings.ContainsRune("-._~+/", r)
	})
}

// Basic returns the user name and the password of a Basic credential. ok is false if c uses another scheme, is not
// valid base64, lacks a colon or contains control characters.
func (c Credential) Basic() (user, password string, ok bool) {
	text, ok := strings.CutPrefix(string(c), "Basic ")
	if !ok || strings.ContainsAny(text, "\r\n") { // the base64 decoder would ignore newlines
		return "", "", false
	}

	raw, err := base64.StdEncoding.Strict().DecodeString(text)
	if err != nil {
		return "", "", false
	}

	user, password, ok = strings.Cut(string(raw), ":")
	if !ok || HasControl(string(raw)) {
		return "", "", false
	}
	return user, password, true
}

// Bearer returns the token of a Bearer credential.
func (c Credential) Bearer() (token string, ok bool) { return strings.CutPrefix(string(c), "Bearer ") }

// HasControl reports whether text contains an ASCII control character.
func HasControl(text string) bool {
	return strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r == 0x7f })
}

// String returns "[secret]", or "" for an empty Credential.
func (c Credential) String() string {
	if c == "" {
		return ""
	}
	return "[secret]"
}

// GoString implements fmt.GoStringer, redacting the credential in %#v output.
func (c Credential) GoString() string { return c.String() }

// LogValue implements slog.LogValuer, redacting the credential in logs.
func (c Credential) LogValue() slog.Value { return slog.StringValue(c.String()) }

// MarshalText implements encoding.TextMarshaler, redacting the credential in JSON output.
func (c Credential) MarshalText() ([]byte, error) { return []byte(c.String()), nil }
