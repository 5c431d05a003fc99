package upstream

import (
	"math"
	"net/http"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestParseChallenges(t *testing.T) {
	hub := challenge{"bearer", "https://auth.docker.io/token", "registry.docker.io", "repository:library/nginx:pull"}
	for header, want := range map[string][]challenge{
		`Bearer realm="https://auth.docker.io/token",service="registry.docker.io",` +
			`scope="repository:library/nginx:pull"`: {hub},
		`bearer  Realm = "https://auth.docker.io/token" , SERVICE=registry.docker.io,` +
			`scope="repository:library/nginx:pull",error="x,y"`: {hub},
		`Basic realm="Registry Realm"`: {{scheme: "basic", realm: "Registry Realm"}},
		`Basic realm="a, b", Bearer realm="c",service="d"`: {
			{scheme: "basic", realm: "a, b"}, {scheme: "bearer", realm: "c", service: "d"},
		},
		`Negotiate, Basic realm="x"`:        {{scheme: "negotiate"}, {scheme: "basic", realm: "x"}},
		`Negotiate YWJj==, Basic realm="x"`: nil, // For this header, the loop checks only that Basic is chosen.
		`Bearer realm=https://auth.example/token,service=reg`: {
			{scheme: "bearer", realm: "https://auth.example/token", service: "reg"},
		},
		`Bearer realm="a\"b\\c"`:     {{scheme: "bearer", realm: `a"b\c`}},
		`Bearer realm="never closed`: {{scheme: "bearer", realm: "never closed"}},
		`realm="no scheme"`:          nil,
		``:                           nil,
		`"`:                          nil,
	} {
		got := parseChallenges([]string{header})
		if strings.HasPrefix(header, "Negotiate Y") {
			ch, ok := chooseChallenge(got)
			if !ok || ch.scheme != "basic" || ch.realm != "x" {
				t.Errorf("chooseChallenge(%q) = %v, %v; want the Basic challenge", header, ch, ok)
			}
			continue
		}

		if !reflect.DeepEqual(got, want) {
			t.Errorf("parseChallenges(%q) = %+v; want %+v", header, got, want)
		}
	}
}

func TestChooseChallengePrefersBearer(t *testing.T) {
	got, ok := chooseChallenge(parseChallenges([]string{`Basic realm="x"`, `Bearer realm="y"`}))
	if !ok || got.scheme != "bearer" {
		t.Errorf("chooseChallenge(Basic, Bearer) = %v, %v; want the Bearer challenge", got, ok)
	}

	if _, ok := chooseChallenge(parseChallenges([]string{`Digest realm="x"`})); ok {
		t.Error("chooseChallenge(Digest) succeeded; want the unsupported scheme rejected")
	}
}

func TestParseRetryAfter(t *testing.T) {
	now := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	for text, want := range map[string]time.Duration{
		"0":           0,
		"60":          time.Minute,
		" 7 ":         7 * time.Second,
		"99999999999": maxRetryAfter,
		now.Add(90 * time.Second).Format(http.TimeFormat): 90 * time.Second,
		now.Add(-time.Hour).Format(http.TimeFormat):       0,
	} {
		if got, ok := parseRetryAfter(text, now); !ok || got != want {
			t.Errorf("parseRetryAfter(%q) = %v, %v; want %v", text, got, ok, want)
		}
	}

	for _, text := range []string{"", "-1", "soon", "1.5", "99999999999999999999"} {
		if got, ok := parseRetryAfter(text, now); ok || got != 0 {
			t.Errorf("parseRetryAfter(%q) = %v, %v; want 0, false", text, got, ok)
		}
	}
}

func TestParseContentRange(t *testing.T) {
	for text, want := range map[string]contentRange{
		"bytes 0-9/100": {0, 10, 100},
		"bytes 5-5/6":   {5, 1, 6},
		"Bytes 5-6/*":   {5, 2, -1},
	} {
		if got, ok := parseContentRange(text); !ok || got != want {
			t.Errorf("parseContentRange(%q) = %v, %v; want %v", text, got, ok, want)
		}
	}

	for _, text := range []string{
		"", "bytes", "bytes 0-9", "bytes */100", "bytes 9-0/100", "bytes 0-9/9", "bytes -1-9/10", "bytes 0-+9/10",
		"items 0-9/10",
		"bytes 0-9223372036854775807/*", "bytes 0-9/99999999999999999999", "bytes 0-9/x", "bytes 0-9-3/10",
		"bytes=0-9/10",
	} {
		if got, ok := parseContentRange(text); ok {
			t.Errorf("parseContentRange(%q) = %v, true; want false", text, got)
		}
	}
}

func TestNextPageURLParsesLinkHeader(t *testing.T) {
	for text, want := range map[string]string{
		`</v2/a/tags/list?n=2&last=b>; rel="next"`:       "/v2/a/tags/list?n=2&last=b",
		`<x>; rel="prev", <y,z>; title="a, b"; rel=next`: "y,z",
		`<x>; rel="prev next"`:                           "x",
		`<x>; REL=NEXT`:                                  "x",
		`<x>; rel="nextone"`:                             "",
		`<x`:                                             "",
		`x; rel=next`:                                    "",
		`<>; rel=next`:                                   "",
		`<x>; title=">, <evil>; rel=next", <y>; rel="next"; a="b"`: "y",
	} {
		if got := nextPageURL([]string{text}); got != want {
			t.Errorf("nextPageURL(%q) = %q; want %q", text, got, want)
		}
	}
}

func TestParseRateLimit(t *testing.T) {
	for text, want := range map[string]int64{
		"100;w=21600": 100,
		"76":          76,
		"5; w=x":      5,
		"":            -1,
		"-2":          -1,
		";w=1":        -1,
		"many":        -1,
	} {
		if got := parseRateLimit(text); got != want {
			t.Errorf("parseRateLimit(%q) = %d; want %d", text, got, want)
		}
	}
}

func FuzzContentRange(f *testing.F) {
	f.Add("bytes 0-9/100")
	f.Add("bytes 1-1/*")

	f.Fuzz(func(t *testing.T, text string) {
		r, ok := parseContentRange(text)
		if !ok {
			return
		}
		if r.first < 0 ||
			r.length < 1 || r.first > math.MaxInt64-r.length+1 || r.total >= 0 && r.total < r.first+r.length {
			t.Fatalf("parseContentRange(%q) = %+v; want a non-empty range within the blob", text, r)
		}

		total := "*"
		if r.total >= 0 {
			total = strconv.FormatInt(r.total, 10)
		}
		again, ok := parseContentRange("bytes " +
			strconv.FormatInt(r.first, 10) + "-" + strconv.FormatInt(r.first+r.length-1, 10) + "/" + total)
		if !ok || again != r {
			t.Fatalf("round trip of range %+v = %+v, %v; want it unchanged", r, again, ok)
		}
	})
}

func FuzzRetryAfter(f *testing.F) {
	f.Add("60")
	f.Add("Fri, 02 Jan 2026 03:04:05 GMT")
	now := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)

	f.Fuzz(func(t *testing.T, text string) {
		wait, ok := parseRetryAfter(text, now)
		if wait < 0 || wait > maxRetryAfter || !ok && wait != 0 {
			t.Fatalf("parseRetryAfter(%q) = %v, %v; want 0 to %v, or 0 on failure", text, wait, ok, maxRetryAfter)
		}

		again, _ := parseRetryAfter(strconv.FormatInt(int64(wait/time.Second), 10), now)
		if again != wait.Truncate(time.Second) {
			t.Fatalf("round trip of delay %v = %v; want the same number of seconds", wait, again)
		}
	})
}

func FuzzLink(f *testing.F) {
	f.Add(`</v2/a/tags/list?n=2&last=b>; rel="next"`)
	f.Add(`<x>; title="a, b"; rel=prev, <y>; rel="next"`)

	f.Fuzz(func(t *testing.T, text string) {
		target := nextPageURL([]string{text})
		if !strings.Contains(text, target) || strings.Contains(target, ">") {
			t.Fatalf("nextPageURL(%q) = %q; want a substring of the input without '>'", text, target)
		}
		if target == "" {
			return
		}

		if again := nextPageURL([]string{"<" + target + `>; rel="next"`}); again != target {
			t.Fatalf("round trip of URL %q = %q; want it unchanged", target, again)
		}
	})
}
