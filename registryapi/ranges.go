package registryapi

import (
	"crypto/rand"
	"math"
	"net/http"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// A byteSpan is one range from a Range header, before it is resolved against the blob's size.
type byteSpan struct {
	first, last int64 // last is math.MaxInt64 for an open range
	suffix      int64 // length of a suffix range; used only if first is -1
}

// requestedSpans returns the ranges in the Range header, in order. It returns nil, meaning the whole blob, if the
// header is absent, the unit is not bytes, or If-Range does not match. An invalid header yields an unsatisfiable range.
func requestedSpans(header http.Header, etag string) []byteSpan {
	values := header["Range"]
	if len(values) == 0 {
		return nil
	}
	if condition := header.Get("If-Range"); condition != "" && condition != etag {
		return nil
	}

	spans, known, ok := parseRange(strings.Join(values, ","))
	switch {
	case !known:
		return nil
	case !ok:
		return []byteSpan{{first: math.MaxInt64, last: math.MaxInt64}}
	}
	return spans
}

// parseRange parses the value of a Range header (RFC 9110, section 14.2). known is false if the unit is not bytes, in
// which case the header must be ignored. ok is false if the header is malformed or contains no ranges.
func parseRange(text string) (spans []byteSpan, known, ok bool) {
	unit, set, found := strings.Cut(text, "=")
	if !strings.EqualFold(strings.TrimSpace(unit), "bytes") {
		return nil, false, false
	}
	if !found {
		return nil, true, false
	}

	for part := range strings.SplitSeq(set, ",") {
		part = strings.Trim(part, " \t")
		if part == "" {
			continue
		}

		s, ok := parseByteSpan(part)
		if !ok {
			return nil, true, false
		}
		spans = append(spans, s)
	}

	return spans, true, len(spans) > 0
}

// parseByteSpan parses a range of the form "first-last", "first-" or "-suffix". It returns false if text is malformed
// or last is less than first.
func parseByteSpan(text string) (byteSpan, bool) {
	from, to, ok := strings.Cut(text, "-")
	if !ok || text == "-" {
		return byteSpan{}, false
	}

	if from == "" {
		n, ok := wire.ParseNumber(to)
		return byteSpan{first: -1, suffix: n}, ok
	}

	first, ok := wire.ParseNumber(from)
	if !ok || to == "" {
		return byteSpan{first: first, last: math.MaxInt64}, ok
	}
	last, ok := wire.ParseNumber(to)
	return byteSpan{first: first, last: last}, ok && first <= last
}

// within returns the offset and length of s in a blob of the given size. ok is false if s is unsatisfiable.
func (s byteSpan) within(size int64) (off, n int64, ok bool) {
	if s.first < 0 {
		n = min(s.suffix, size)
		return size - n, n, n > 0
	}
	if s.first >= size {
		return 0, 0, false
	}
	return s.first, min(s.last, size-1) - s.first + 1, true
}

// A selection describes the parts of a blob included in a response.
type selection struct {
	size  int64         // total blob size
	parts []mirror.Span // in response order; each is non-empty unless the blob is empty
	// boundary separates the parts of a multipart response. It is "" for any other response.
	boundary string
}

// selectSpans resolves spans against a blob of the given size, skipping unsatisfiable spans. ok is false if none is
// satisfiable, or if their total length exceeds twice the blob's size (RFC 9110, section 14.2). The caller must then
// respond with 416.
func selectSpans(spans []byteSpan, size int64) (s selection, ok bool) {
	s.size = size
	var total int64
	for _, span := range spans {
		if off, n, ok := span.within(size); ok {
			total += n
			if total-size > size {
				return selection{}, false
			}
			s.parts = append(s.parts, mirror.Span{Off: off, N: n})
		}
	}

	if len(spans) > 1 {
		s.boundary = rand.Text()
	}
	return s, len(s.parts) > 0
}

// separator returns the text before part i of a multipart response, or the text after the last part
// if i is len(s.parts). It returns "" for any other response.
func (s selection) separator(i int) string {
	start := "\r\n--" + s.boundary
	switch {
	case s.boundary == "":
		return ""
	case i == len(s.parts):
		return start + "--\r\n"
	case i == 0:
		start = "--" + s.boundary
	}
	return start + "\r\nContent-Type: " + blobType + "\r\nContent-Range: " + s.contentRange(i) + "\r\n\r\n"
}

func (s selection) contentRange(i int) string {
	p := s.parts[i]
	return "bytes " +
		strconv.FormatInt(p.Off, 10) + "-" + strconv.FormatInt(p.Off+p.N-1, 10) + "/" + strconv.FormatInt(s.size, 10)
}

func (s selection) length() int64 {
	n := int64(len(s.separator(len(s.parts))))
	for i, p := range s.parts {
		n += int64(len(s.separator(i))) + p.N
	}
	return n
}

// matchesETag reports whether the If-None-Match header contains etag or "*". It uses weak comparison, ignoring any W/
// prefix.
func matchesETag(header http.Header, etag string) bool {
	for _, line := range header["If-None-Match"] {
		for one := range strings.SplitSeq(line, ",") {
			one = strings.TrimPrefix(strings.Trim(one, " \t"), "W/")
			if one == "*" || one == etag {
				return true
			}
		}
	}
	return false
}
