package oci

import (
	"fmt"
	"strings"
)

// Reference identifies a manifest in a repository by tag or by digest. Exactly one of the two is set.
type Reference struct {
	Tag    string
	Digest Digest
}

// ParseReference parses the last element of a manifest's URL: a digest if it contains a colon, otherwise a tag. It
// fails with ErrDigestInvalid or ErrTagInvalid.
func ParseReference(text string) (Reference, error) {
	if strings.Contains(text, ":") {
		d, err := ParseDigest(text)
		return Reference{Digest: d}, err
	}
	if err := CheckTag(text); err != nil {
		return Reference{}, err
	}
	return Reference{Tag: text}, nil
}

// String returns the tag or the digest.
func (r Reference) String() string {
	if r.Tag != "" {
		return r.Tag
	}
	return r.Digest.String()
}

// CheckTag returns ErrTagInvalid unless tag matches [a-zA-Z0-9_][a-zA-Z0-9._-]{0,127} (OCI distribution
// specification).
func CheckTag(tag string) error {
	if tag == "" || len(tag) > 128 {
		return fmt.Errorf("%w: empty or too long (%d characters)", ErrTagInvalid, len(tag))
	}

	for i := range len(tag) {
		c := tag[i]
		upper := c >= 'A' && c <= 'Z'
		word := isLowerAlnum(c) || upper || c == '_'
		punctuation := i > 0 && (c == '.' || c == '-')
		if !word && !punctuation {
			return fmt.Errorf("%w: %q", ErrTagInvalid, tag)
		}
	}

	return nil
}
