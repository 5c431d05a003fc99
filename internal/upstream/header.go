package upstream

import (
	"net/http"
	"strconv"
	"strings"
	"time"
)

// maxRetryAfter limits the wait that an upstream can request.
const maxRetryAfter = 24 * time.Hour

// parseRetryAfter parses a Retry-After header, which contains seconds or a date, and returns how long to wait from now,
// at most maxRetryAfter. A date in the past gives 0. ok is false when text is neither.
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

// contentRange is the Content-Range header of a 206 response.
type contentRange struct {
	first, length int64
	total         int64 // size of the whole blob; -1: not known
}

// parseContentRange parses a Content-Range header such as "bytes 0-9/100" or "bytes 0-9/*". The total is -1 for "*". ok
// is false for invalid text and impossible ranges.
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

// parseDigits parses a decimal number without sign and spaces (1*DIGIT in RFC 9110). ok is false for other text and
// when the number does not fit into an int64.
func parseDigits(text string) (int64, bool) {
	for i := range len(text) {
		if text[i] < '0' || text[i] > '9' {
			return 0, false
		}
	}
	n, err := strconv.ParseInt(text, 10, 64)
	return n, err == nil
}

// nextLink returns the URL of the first link with rel=next in Link headers (RFC 8288), or "".
func nextLink(headers []string) string {
	for _, text := range headers {
		for text != "" {
			target, params, rest := cutLink(text)
			if target != "" && isNext(params) {
				return target
			}
			text = rest
		}
	}
	return ""
}

// cutLink splits the first link off the text of a Link header. It returns the URL, the parameters and the text after
// the separating comma, or three empty strings when there is no link.
func cutLink(text string) (target, params, rest string) {
	_, text, ok := strings.Cut(text, "<")
	if !ok {
		return "", "", ""
	}
	target, text, ok = strings.Cut(text, ">")
	if !ok {
		return "", "", ""
	}
	params, rest = cutUnquoted(text, ',')
	return target, params, rest
}

// isNext reports whether the parameters of a link contain rel=next.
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

// cutUnquoted splits text at the first separator outside double quotes. Without one, it returns the whole text as
// before.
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

// parseRateLimit parses Docker Hub's rate limit headers, such as "100;w=21600": a number of pulls n and the length of
// the window in seconds. window is 0 when it is missing or invalid. ok is false when the text does not start with a
// number.
func parseRateLimit(text string) (n int64, window time.Duration, ok bool) {
	number, params, _ := strings.Cut(text, ";")
	n, ok = parseDigits(strings.TrimSpace(number))
	if !ok {
		return 0, 0, false
	}
	if seconds, found := strings.CutPrefix(strings.TrimSpace(params), "w="); found {
		if s, ok := parseDigits(seconds); ok && s < int64(366*24*time.Hour/time.Second) {
			window = time.Duration(s) * time.Second
		}
	}
	return n, window, true
}
