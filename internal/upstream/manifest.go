package upstream

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

// Resolve returns the descriptor of the manifest that ref, a tag or a digest, names now. It sends a
// HEAD request, which Docker Hub does not count against its pull limit. It sends a GET request when
// the upstream refuses HEAD, for whatever reason, or leaves out digest, size or media type; raw is
// then the manifest, and otherwise nil.
//
// accept lists the accepted media types; nil means oci.ManifestTypes. The errors are those of
// Manifest.
func (c *Client) Resolve(ctx context.Context, path, ref string, accept []string) (d oci.Descriptor, raw []byte, err error) {
	if _, err := oci.ParseReference(ref); err != nil {
		return oci.Descriptor{}, nil, fmt.Errorf("resolve a manifest of %s at %s: %w", path, c.cfg.Name, err)
	}
	r := manifestRequest(path, ref, accept)
	r.kind, r.method, r.operation = kindManifestHead, http.MethodHead, "resolve "+ref+" of "+path
	a, err := c.open(ctx, r)
	switch {
	case err == nil:
		_ = a.Close()
		d, ok := a.descriptor()
		if oci.IsSchema1(d.MediaType) {
			return oci.Descriptor{}, nil, c.wrapError(ctx, r.operation, errSchema1)
		}
		if ok {
			return d, nil, nil
		}
	case !mayAllowGet(err):
		return oci.Descriptor{}, nil, err
	}
	mediaType, raw, digest, err := c.Manifest(ctx, path, ref, accept)
	if err != nil {
		return oci.Descriptor{}, nil, err
	}
	return oci.Descriptor{MediaType: mediaType, Digest: digest, Size: int64(len(raw))}, raw, nil
}

// descriptor returns the descriptor in a's headers. ok is false when a part of it is missing or invalid.
func (a *response) descriptor() (oci.Descriptor, bool) {
	d, err := oci.ParseDigest(a.header.Get("Docker-Content-Digest"))
	desc := oci.Descriptor{MediaType: mediaType(a.header.Get("Content-Type")), Digest: d, Size: a.length}
	return desc, err == nil && desc.Size > 0 && desc.Size <= oci.MaxManifestBytes && !isGenericType(desc.MediaType)
}

// Manifest downloads the manifest that ref, a tag or a digest, names. It returns the media type,
// the unchanged bytes and the digest.
//
// It fails with *oci.MismatchError when the bytes do not match the digest in ref or, for a tag, the
// digest that the upstream sent. It fails with oci.ErrUnavailable when they are no manifest at all,
// such as a login page. Other errors are oci.ErrNotFound, ErrNameUnknown, ErrUnauthorized,
// ErrDenied, ErrUnavailable, ErrTooLarge, ErrUnsupported (Docker schema 1), ErrTagInvalid,
// ErrDigestInvalid and *oci.TooManyRequestsError.
func (c *Client) Manifest(ctx context.Context, path, ref string, accept []string) (mediaType string, raw []byte, d oci.Digest, err error) {
	r := manifestRequest(path, ref, accept)
	reference, err := oci.ParseReference(ref)
	if err != nil {
		return "", nil, d, fmt.Errorf("get manifest of %s at %s: %w", path, c.cfg.Name, err)
	}
	a, err := c.open(ctx, r)
	if err != nil {
		return "", nil, d, err
	}
	if raw, err = a.readAll(oci.MaxManifestBytes); err != nil {
		return "", nil, d, err
	}
	d, err = a.digestOf(reference.Digest, raw)
	if proven := err == nil && !reference.Digest.IsZero(); !proven && !a.isManifest(raw) {
		err = errPage
	}
	if err != nil {
		return "", nil, oci.Digest{}, c.wrapError(ctx, r.operation, err)
	}
	mediaType = a.manifestType(raw)
	if oci.IsSchema1(mediaType) {
		return "", nil, d, c.wrapError(ctx, r.operation, errSchema1)
	}
	return mediaType, raw, d, nil
}

// manifestRequest returns the GET request for a manifest by tag or digest. accept nil means oci.ManifestTypes.
func manifestRequest(path, ref string, accept []string) request {
	if len(accept) == 0 {
		accept = oci.ManifestTypes()
	}
	return request{
		kind: kindManifest, method: http.MethodGet, repository: path, path: "manifests/" + ref,
		accept: strings.Join(accept, ", "), operation: "get manifest " + ref + " of " + path,
	}
}

var errSchema1 = fmt.Errorf("%w: Docker schema 1", oci.ErrUnsupported)

// digestOf returns the digest of raw, and verifies it against asked or, if asked is zero, against
// the response headers. If neither gives a digest, it returns the SHA-256 of raw.
func (a *response) digestOf(asked oci.Digest, raw []byte) (oci.Digest, error) {
	want := asked
	if want.IsZero() {
		want, _ = oci.ParseDigest(a.header.Get("Docker-Content-Digest"))
	}
	if want.IsZero() {
		return oci.FromBytes(oci.SHA256, raw), nil
	}
	if oci.FromBytes(want.Algorithm(), raw) != want {
		return oci.Digest{}, &oci.MismatchError{Digest: want, Piece: -1}
	}
	return want, nil
}

// isManifest reports whether raw may be a manifest: a JSON object that is one by its content or by its Content-Type.
func (a *response) isManifest(raw []byte) bool {
	if oci.DetectManifestType(raw) != "" {
		return true
	}
	var object map[string]json.RawMessage
	return slices.Contains(oci.ManifestTypes(), mediaType(a.header.Get("Content-Type"))) && json.Unmarshal(raw, &object) == nil
}

// manifestType returns the media type of the manifest raw: the Content-Type header or, if that is generic, the type that
// the content implies.
func (a *response) manifestType(raw []byte) string {
	header := mediaType(a.header.Get("Content-Type"))
	if !isGenericType(header) {
		return header
	}
	return cmp.Or(oci.DetectManifestType(raw), header)
}

// isGenericType reports whether servers send this Content-Type for files of any type.
func isGenericType(mediaType string) bool {
	switch mediaType {
	case "", "application/json", "application/octet-stream", "text/plain", "text/html":
		return true
	}
	return false
}
