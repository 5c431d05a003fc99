package registryapi

import (
	"strconv"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
)

// FuzzRange checks that every accepted range lies within the blob and is unchanged after formatting and reparsing.
func FuzzRange(f *testing.F) {
	for _, seed := range []string{
		"bytes=0-", "bytes=-1", "bytes=1-2,3-4", "bytes=9223372036854775807-9223372036854775808", "BYTES= 1-1 ",
	} {
		f.Add(seed, int64(1000))
	}

	f.Fuzz(func(t *testing.T, text string, size int64) {
		if size < 0 {
			t.Skip()
		}

		spans, known, ok := parseRange(text)
		if ok && (!known || len(spans) == 0) {
			t.Fatalf("parseRange(%q) = ranges %v, known unit %t, ok %t; want a known unit and a range when ok",
				text, spans, known, ok)
		}

		for _, s := range spans {
			off, n, ok := s.within(size)
			if !ok {
				continue
			}
			if off < 0 || n < 1 || n > size || off > size-n {
				t.Fatalf("range %q of a %d-byte blob selects %d bytes at offset %d; want a non-empty range in bounds",
					text, size, n, off)
			}

			formatted := strings.TrimSuffix(strings.TrimPrefix(selection{
				size:  size,
				parts: []mirror.Span{{Off: off, N: n}},
			}.contentRange(0), "bytes "), "/"+strconv.FormatInt(size, 10))
			again, _, ok := parseRange("bytes=" + formatted)
			if !ok || len(again) != 1 {
				t.Fatalf("range %q was formatted as %q, which does not parse as a single range", text, formatted)
			}
			if off2, n2, _ := again[0].within(size); off2 != off || n2 != n {
				t.Errorf("range %q formatted as %q selects %d bytes at offset %d; want %d bytes at offset %d",
					text, formatted, n2, off2, n, off)
			}
		}
	})
}
