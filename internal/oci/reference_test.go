package oci_test

import (
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestParseReferenceAcceptsTagOrDigest(t *testing.T) {
	for text, want := range map[string]oci.Reference{
		"latest":                 {Tag: "latest"},
		"_":                      {Tag: "_"},
		"3.19-alpine_x.Y":        {Tag: "3.19-alpine_x.Y"},
		strings.Repeat("a", 128): {Tag: strings.Repeat("a", 128)},
		"sha256":                 {Tag: "sha256"},
		abc256:                   {Digest: oci.MustDigest(abc256)},
		abc512:                   {Digest: oci.MustDigest(abc512)},
		"sha256-" + abc256[7:]:   {Tag: "sha256-" + abc256[7:]}, // fallback tag for the referrers API
	} {
		got, err := oci.ParseReference(text)
		if err != nil || got != want || got.String() != text {
			t.Errorf("ParseReference(%q) = %v, %v; want %v", text, got, err, want)
		}
	}
}

func TestParseReferenceRejectsInvalidInput(t *testing.T) {
	for text, want := range map[string]error{
		"":                       oci.ErrTagInvalid,
		".a":                     oci.ErrTagInvalid,
		"-a":                     oci.ErrTagInvalid,
		"a b":                    oci.ErrTagInvalid,
		"a/b":                    oci.ErrTagInvalid,
		"é":                      oci.ErrTagInvalid,
		"a\x00":                  oci.ErrTagInvalid,
		"a@b":                    oci.ErrTagInvalid,
		strings.Repeat("a", 129): oci.ErrTagInvalid,
		"..":                     oci.ErrTagInvalid,
		"a%41":                   oci.ErrTagInvalid,
		"sha256:12":              oci.ErrDigestInvalid,
		"a:b":                    oci.ErrDigestInvalid,
		":":                      oci.ErrDigestInvalid,
	} {
		if got, err := oci.ParseReference(text); !errors.Is(err, want) || got != (oci.Reference{}) {
			t.Errorf("ParseReference(%q) = %v, %v; want %v", text, got, err, want)
		}
	}
}

// tagPattern matches valid tags as defined by the OCI Distribution Specification 1.1.
var tagPattern = regexp.MustCompile(`^[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}$`)

func FuzzParseReference(f *testing.F) {
	for _, seed := range []string{"latest", abc256, "", "-a", "a:b", "a\n", strings.Repeat("z", 129)} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		r, err := oci.ParseReference(text)
		if err != nil {
			if !errors.Is(err, oci.ErrTagInvalid) && !errors.Is(err, oci.ErrDigestInvalid) || r != (oci.Reference{}) {
				t.Fatalf("ParseReference(%q) = %v, %v; want zero value and an invalid tag or digest error",
					text, r, err)
			}
			if tagPattern.MatchString(text) && !strings.HasSuffix(text, "\n") {
				t.Fatalf("ParseReference(%q) = %v; want nil for a valid tag", text, err)
			}
			return
		}

		if r.String() != text || (r.Tag == "") == r.Digest.IsZero() {
			t.Fatalf("ParseReference(%q) = %+v; want either a tag or a digest, equal to the input", text, r)
		}
		if r.Tag != "" && !tagPattern.MatchString(r.Tag) {
			t.Fatalf("ParseReference(%q) accepted a tag that violates the OCI specification; want an error", text)
		}
	})
}
