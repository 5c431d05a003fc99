package upstream

import (
	"encoding/json"
	"strings"
	"testing"
	"time"
)

// FuzzChallenges checks that parsed WWW-Authenticate challenges are limited in size and are unchanged by formatting and
// reparsing.
func FuzzChallenges(f *testing.F) {
	f.Add(`Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull"`)
	f.Add(`Basic realm="a\"b", Negotiate abc==, Bearer realm=x`)
	f.Add(`Bearer realm="` + strings.Repeat(`\"`, 100) + `",service="\\`)

	f.Fuzz(func(t *testing.T, text string) {
		size := 0
		for _, c := range parseChallenges([]string{text, text}) {
			size += len(c.scheme) + len(c.realm) + len(c.service) + len(c.scope)
			if c.scheme == "" || c.scheme != strings.ToLower(c.scheme) {
				t.Fatalf("parseChallenges(%q) returned scheme %q; want a non-empty, lower-case scheme", text, c.scheme)
			}

			again := parseChallenges([]string{
				c.scheme +
					" realm=" + quoted(c.realm) + ", service=" + quoted(c.service) + ", scope=" + quoted(c.scope),
			})
			if 2*(len(c.realm)+len(c.service)+len(c.scope))+100 < maxChallengeBytes &&
				(len(again) != 1 || again[0] != c) {
				t.Fatalf("round trip of challenge %+v = %+v; want it unchanged", c, again)
			}

			c.scheme = schemeBearer
			written := c.header()
			if written == "" || len(written) > maxChallengeBytes {
				continue
			}
			if strings.ContainsAny(written, "\r\n\x00") {
				t.Fatalf("challenge %+v was formatted as %q; want no CR, LF or NUL", c, written)
			}
			if again := parseChallenges([]string{written}); len(again) != 1 || again[0] != c {
				t.Fatalf("challenge %+v was formatted as %q, which parses as %+v; want the original challenge",
					c, written, again)
			}
		}

		if size > maxChallengeBytes {
			t.Fatalf("parseChallenges(%d bytes) returned %d bytes; want at most %d",
				2*len(text), size, maxChallengeBytes)
		}
	})
}

// FuzzTokenAnswer checks that readToken returns only valid tokens with a bounded TTL, and that both values survive a
// round trip through JSON.
func FuzzTokenAnswer(f *testing.F) {
	f.Add(`{"token":"abc","expires_in":300,"issued_at":"2026-01-02T03:04:05Z"}`)
	f.Add(`{"access_token":"abc","expires_in":1e300}`)
	f.Add(`{"token":"a b","expires_in":-1}`)

	f.Fuzz(func(t *testing.T, text string) {
		token, ttl, err := readToken(strings.NewReader(text))
		if err != nil {
			if token != "" || ttl != 0 {
				t.Fatalf("readToken(%q) = %q, %v, %v; want zero values with an error", text, token, ttl, err)
			}
			return
		}
		if !validToken(token) || ttl < 0 || ttl > maxTokenTTL {
			t.Fatalf("readToken(%q) = %q, %v; want a valid token and a TTL from 0 to %v", text, token, ttl, maxTokenTTL)
		}

		raw, err := json.Marshal(map[string]any{"token": token, "expires_in": (ttl * 10 / 9).Seconds()})
		if err != nil {
			t.Fatal(err)
		}
		again, againTTL, err := readToken(strings.NewReader(string(raw)))
		diff := againTTL - ttl
		if again != token || err != nil ||
			ttl > time.Microsecond && (diff > time.Microsecond || diff < -time.Microsecond) {
			t.Fatalf("round trip of token %q with TTL %v = %q, %v, %v; want both unchanged",
				token, ttl, again, againTTL, err)
		}
	})
}

// FuzzBasic checks that a client's Basic credentials are unchanged by parsing and re-encoding.
func FuzzBasic(f *testing.F) {
	f.Add("YW5uOnNlY3JldA==")
	f.Add("Og==")
	f.Add("YW5uOg==")

	f.Fuzz(func(t *testing.T, value string) {
		creds, err := parseBasic(value)
		if err != nil {
			if strings.Contains(err.Error(), value) && len(value) > 3 || !creds.isZero() {
				t.Fatalf("parseBasic(%q) = %v, %v; want empty credentials and an error that omits the input",
					value, creds, err)
			}
			return
		}

		text, _ := strings.CutPrefix(basicAuthorization(creds), "Basic ")
		again, err := parseBasic(text)
		if err != nil || again != creds || creds.Username == "" || strings.Contains(creds.Username, ":") {
			t.Fatalf("parseBasic(%q) returned user %q, and a round trip returned %q, %v; want the same valid user",
				value, creds.Username, again.Username, err)
		}
	})
}

// FuzzProgramAnswer checks that parsing a credential program's output yields either usable credentials or an error
// that does not reveal the output.
func FuzzProgramAnswer(f *testing.F) {
	f.Add(`{"username":"ann","password":"secret","expiry":"2026-01-02T03:04:05Z"}`, "")
	f.Add(`{"token":"abcdefgh"}`, "")
	f.Add("abcdefgh", "AWS")

	f.Fuzz(func(t *testing.T, text, user string) {
		creds, err := execSource{user, []string{"x"}}.parse(strings.TrimSpace(text))
		if err != nil {
			if len(text) > 20 && strings.Contains(err.Error(), text) {
				t.Fatalf("parsing program output %q returned %v; want an error that does not reveal the output",
					text, err)
			}
			return
		}

		if creds.isZero() || creds.Token != "" && !validToken(string(creds.Token)) {
			t.Fatalf("parsing program output %q returned %+v; want usable credentials", text, creds)
		}
	})
}
