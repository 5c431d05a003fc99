package upstream

import "strings"

const (
	schemeBearer = "bearer"
	schemeBasic  = "basic"
)

// challenge is one authentication method from a WWW-Authenticate header (RFC 9110, section 11.6.1).
type challenge struct {
	scheme string // lower case: "bearer", "basic", …
	realm  string
	// service and scope are used only by the Bearer scheme.
	service string
	scope   string
}

// maxChallengeBytes limits the total length of the WWW-Authenticate headers that are parsed.
const maxChallengeBytes = 8 << 10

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

// parseChallengeHeader returns the challenges in one header value, stopping at the first syntax error. Commas separate
// both challenges and their parameters.
func parseChallengeHeader(text string) []challenge {
	var all []challenge
	for {
		text = strings.TrimLeft(text, " \t,")
		rest := strings.TrimLeft(text, tokenBytes)
		word := strings.TrimSuffix(text, rest)
		if word == "" {
			return all
		}

		value, after, isParam := cutValue(rest)
		switch {
		case !isParam:
			all = append(all, challenge{scheme: strings.ToLower(word)})
			text = rest
		case len(all) == 0:
			return all // invalid: a parameter precedes the first scheme
		default:
			all[len(all)-1].set(strings.ToLower(word), value)
			text = after
		}
	}
}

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

// header formats c as a Bearer WWW-Authenticate header. It returns "" if c contains characters that are invalid in a
// header.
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

// quoted returns text as an RFC 9110 quoted-string.
func quoted(text string) string {
	return `"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace(text) + `"`
}

// tokenBytes lists the characters allowed in a token (RFC 9110), plus "/". The slash occurs in token68 values, such as
// base64 data, which the parser must be able to skip.
const tokenBytes = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789!#$%&'*+-.^_`|~/"

// cutValue parses `= value` at the start of text. A quoted value without a closing quote extends to the end of text.
func cutValue(text string) (value, rest string, ok bool) {
	text, ok = strings.CutPrefix(strings.TrimLeft(text, " \t"), "=")
	if !ok {
		return "", text, false
	}

	text = strings.TrimLeft(text, " \t=")
	if !strings.HasPrefix(text, `"`) {
		// Accept non-token characters, because some registries send unquoted URLs.
		if end := strings.IndexAny(text, ", \t"); end >= 0 {
			return text[:end], text[end:], true
		}
		return text, "", true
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
