package upstream

import (
	"net/http"
	"strconv"
	"strings"
	"time"
)

// maxRetryAfter caps the delay that an upstream can request with Retry-After.
const maxRetryAfter = 24 * time.Hour

// parseRetryAfter returns the delay specified by a Retry-After header, which is either a number of seconds or a date.
func parseRetryAfter(text string, now time.Time) (wait time.Duration, ok bool) {
	text = strings.TrimSpace(text)
	if seconds, ok := parseDigits(text); ok {
		return time.Duration(min(seconds, int64(maxRetryAfter/time.Second))) * time.Second, true
	}
	at, err := http.ParseTime(text)
	if err != nil {
		return 0, false
	}
	return min(max(at.Sub(now), 0), maxRetryAfter), true
}

type contentRange struct {
	first, length int64
	total         int64 // blob size, or -1 if unknown
}

// parseContentRange parses a Content-Range header such as "bytes 0-9/100" or "bytes 0-9/*", and rejects impossible
// ranges.
func parseContentRange(text string) (contentRange, bool) {
	unit, text, _ := strings.Cut(strings.TrimSpace(text), " ")
	span, whole, ok := strings.Cut(strings.TrimSpace(text), "/")
	from, to, dash := strings.Cut(span, "-")
	if !ok || !dash || !strings.EqualFold(unit, "bytes") {
		return contentRange{}, false
	}

	first, ok1 := parseDigits(from)
	last, ok2 := parseDigits(to)
	if !ok1 || !ok2 || last < first || last-first+1 < 1 {
		return contentRange{}, false
	}

	r := contentRange{first: first, length: last - first + 1, total: -1}
	if whole == "*" {
		return r, true
	}
	r.total, ok = parseDigits(whole)
	return r, ok && r.total > last
}

// parseDigits parses a string that consists only of decimal digits (1*DIGIT in RFC 9110).
func parseDigits(text string) (int64, bool) {
	n, err := strconv.ParseUint(text, 10, 63)
	return int64(n), err == nil
}

// nextPageURL returns the URL of the first entry with rel=next in Link headers (RFC 8288), or "".
func nextPageURL(headers []string) string {
	for _, text := range headers {
		for text != "" {
			var target, params string
			var closed bool
			_, text, _ = strings.Cut(text, "<")
			target, text, closed = strings.Cut(text, ">")
			params, text = cutUnquoted(text, ',')
			if closed && target != "" && isNext(params) {
				return target
			}
		}
	}

	return ""
}

func isNext(params string) bool {
	for params != "" {
		var param string
		param, params = cutUnquoted(params, ';')
		name, value, _ := strings.Cut(param, "=")
		if strings.EqualFold(strings.TrimSpace(name), "rel") {
			for rel := range strings.FieldsSeq(strings.Trim(strings.TrimSpace(value), `"`)) {
				if strings.EqualFold(rel, "next") {
					return true
				}
			}
		}
	}

	return false
}

// cutUnquoted is like strings.Cut, but ignores separators inside double quotes.
func cutUnquoted(text string, separator byte) (before, after string) {
	quoted := false
	for i := range len(text) {
		switch {
		case text[i] == '"':
			quoted = !quoted
		case text[i] == separator && !quoted:
			return text[:i], text[i+1:]
		}
	}
	return text, ""
}

// mediaType returns a Content-Type without parameters, in lower case.
func mediaType(contentType string) string {
	text, _, _ := strings.Cut(contentType, ";")
	return strings.ToLower(strings.TrimSpace(text))
}

// parseRateLimit returns the pull count from a Docker Hub rate limit header, such as "100;w=21600". It returns -1 if
// the header is missing or invalid.
func parseRateLimit(text string) int64 {
	number, _, _ := strings.Cut(text, ";")
	if n, ok := parseDigits(strings.TrimSpace(number)); ok {
		return n
	}
	return -1
}
