package upstream

import (
	"strings"
)

const (
	schemeBearer = "bearer"
	schemeBasic  = "basic"
)

// challenge is one authentication method from a WWW-Authenticate header (RFC 9110, section 11.6.1).
type challenge struct {
	scheme string // lower case: "bearer", "basic", …
	realm  string
	// Only with scheme bearer:
	service string
	scope   string
}

// maxChallengeBytes limits the total length of the WWW-Authenticate headers that are parsed.
const maxChallengeBytes = 8 << 10

// parseChallenges returns the challenges in all WWW-Authenticate headers of a response. One header may contain several
// challenges; commas separate both challenges and their parameters. It skips text that it cannot parse, and ignores
// headers after the first maxChallengeBytes bytes.
func parseChallenges(headers []string) []challenge {
	var all []challenge
	left := maxChallengeBytes
	for _, text := range headers {
		left -= len(text)
		if left < 0 {
			break
		}
		all = append(all, parseChallengeHeader(text)...)
	}
	return all
}

// parseChallengeHeader returns the challenges in one WWW-Authenticate header, each with its scheme and parameters. It
// stops at the first text that it cannot parse.
func parseChallengeHeader(text string) []challenge {
	var all []challenge
	for {
		text = strings.TrimLeft(text, " \t,")
		word, rest := cutToken(text)
		if word == "" {
			return all
		}
		value, after, isParam := cutValue(rest)
		switch {
		case !isParam:
			all = append(all, challenge{scheme: strings.ToLower(word)})
			text = rest
		case len(all) == 0:
			return all // a parameter before any scheme: not a challenge
		default:
			all[len(all)-1].set(strings.ToLower(word), value)
			text = after
		}
	}
}

// set stores a parameter of the challenge. It ignores parameters with other names than realm, service and scope.
func (c *challenge) set(name, value string) {
	switch name {
	case "realm":
		c.realm = value
	case "service":
		c.service = value
	case "scope":
		c.scope = value
	}
}

// header returns c as the value of a WWW-Authenticate header with scheme Bearer, or "" when a value contains
// characters that a header cannot.
func (c *challenge) header() string {
	var text strings.Builder
	text.WriteString("Bearer realm=" + quoted(c.realm))
	for _, param := range []struct{ name, value string }{{"service", c.service}, {"scope", c.scope}} {
		if param.value != "" {
			text.WriteString("," + param.name + "=" + quoted(param.value))
		}
	}
	if strings.ContainsFunc(text.String(), func(r rune) bool { return r < ' ' || r > '~' }) {
		return ""
	}
	return text.String()
}

// quoted returns text as a quoted-string of RFC 9110.
func quoted(text string) string {
	return `"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace(text) + `"`
}

// cutToken splits text after its leading token (RFC 9110), which may be empty.
func cutToken(text string) (token, rest string) {
	n := 0
	for n < len(text) && isTokenByte(text[n]) {
		n++
	}
	return text[:n], text[n:]
}

// isTokenByte reports whether b may be part of a token (RFC 9110) or of a token68 value.
func isTokenByte(b byte) bool {
	switch {
	case b >= 'a' && b <= 'z', b >= 'A' && b <= 'Z', b >= '0' && b <= '9':
		return true
	}
	return strings.IndexByte("!#$%&'*+-.^_`|~/", b) >= 0 // "/" occurs in token68 values, which are skipped
}

// cutValue parses the value of a parameter, `= value`, at the start of text, and returns the text after it as rest. The
// value is a token or a quoted string; without a closing quote it ends with text. ok is false when text does not start
// with "=".
func cutValue(text string) (value, rest string, ok bool) {
	text, ok = strings.CutPrefix(strings.TrimLeft(text, " \t"), "=")
	if !ok {
		return "", text, false
	}
	text = strings.TrimLeft(text, " \t=")
	if !strings.HasPrefix(text, `"`) {
		value, rest = cutUntilComma(text)
		return value, rest, true
	}
	var b strings.Builder
	for i := 1; i < len(text); i++ {
		switch text[i] {
		case '"':
			return b.String(), text[i+1:], true
		case '\\':
			i++
			if i == len(text) {
				return b.String(), "", true
			}
		}
		b.WriteByte(text[i])
	}
	return b.String(), "", true
}

// cutUntilComma splits text after an unquoted value. It accepts more characters than a token has, because some
// registries send URLs without quotes.
func cutUntilComma(text string) (value, rest string) {
	n := strings.IndexAny(text, ", \t")
	if n < 0 {
		n = len(text)
	}
	return text[:n], text[n:]
}
