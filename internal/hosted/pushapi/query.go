package pushapi

import (
	"net/url"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// maxTags is the maximum number of tags per manifest PUT. The specification recommends allowing at least 10.
const maxTags = 100

// A pushQuery holds the query parameters that only pushes use.
type pushQuery struct {
	digest    oci.Digest
	algorithm string // "" when not given
	mount     oci.Digest
	from      string
	tags      []string
}

// parsePushQuery parses a raw query string. Only the "tag" parameter may have several different values.
func parsePushQuery(raw string) (pushQuery, error) {
	values, err := url.ParseQuery(raw)
	if err != nil {
		return pushQuery{}, wire.BadRequest(wire.CodeUploadInvalid, "invalid query", "")
	}

	for _, key := range []string{"digest", "mount", "from", "digest-algorithm"} {
		if len(slices.Compact(values[key])) > 1 {
			return pushQuery{}, wire.BadRequest(wire.CodeUploadInvalid, "duplicate query parameter", key)
		}
	}

	p := pushQuery{from: values.Get("from"), algorithm: values.Get("digest-algorithm"), tags: values["tag"]}
	if p.digest, err = parseDigestParameter(values.Get("digest")); err != nil {
		return p, err
	}
	if p.mount, err = parseDigestParameter(values.Get("mount")); err != nil {
		return p, err
	}

	if p.algorithm != "" && p.algorithm != oci.SHA256 && p.algorithm != oci.SHA512 {
		return p, wire.BadRequest(wire.CodeDigestInvalid, "unsupported digest algorithm", "digest-algorithm")
	}

	if len(p.tags) > maxTags {
		return p, wire.NewError(414, wire.CodeTagInvalid, "too many tags in one request")
	}
	for _, tag := range p.tags {
		if err := oci.CheckTag(tag); err != nil {
			return p, err
		}
	}

	return p, nil
}

// parseDigestParameter is like oci.ParseDigest, but returns the zero Digest if text is empty.
func parseDigestParameter(text string) (oci.Digest, error) {
	if text == "" {
		return oci.Digest{}, nil
	}
	return oci.ParseDigest(text)
}
