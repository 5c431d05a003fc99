package upstream

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Resolve returns the current manifest descriptor for ref, a tag or digest. It uses HEAD, which does not count against
// Docker Hub's pull limit. If the upstream rejects HEAD or omits a header, Resolve falls back to GET and also returns
// the raw manifest. A nil accept list means oci.ManifestTypes.
func (c *Client) Resolve(
	ctx context.Context, path, ref string, accept []string,
) (d oci.Descriptor, raw []byte, err error) {
	get, wanted, err := c.manifestRequest(path, ref, accept)
	if err != nil {
		return oci.Descriptor{}, nil, err
	}

	head := get // shares the retry budget
	head.kind = kindOther
	head.method = http.MethodHead
	head.operation = "resolve " + ref + " of " + path

	a, err := c.open(ctx, head)
	switch {
	case err == nil:
		_ = a.Close()
		d, ok := a.descriptor()
		if oci.IsSchema1(d.MediaType) {
			return oci.Descriptor{}, nil, c.wrapError(ctx, head.operation, errSchema1)
		}
		if ok {
			c.learnAPIRoot(ctx, path)
			return d, nil, nil
		}
	case errors.Is(err, oci.ErrNotFound) && c.IsDockerHub() && oci.IsCosignTag(ref):
		// Most images have none of these tags, and a GET for each could use up the pull limit. Other 404s need
		// confirmation, because cached tags would fail if a registry rejected HEAD with that status.
		return oci.Descriptor{}, nil, err
	case !mayAllowGet(err):
		return oci.Descriptor{}, nil, err
	}

	return c.getManifest(ctx, get, wanted)
}

// descriptor builds a manifest descriptor from the response headers, and reports whether it is complete and valid.
func (a *response) descriptor() (oci.Descriptor, bool) {
	d, err := oci.ParseDigest(a.header.Get("Docker-Content-Digest"))
	desc := oci.Descriptor{MediaType: mediaType(a.header.Get("Content-Type")), Digest: d, Size: a.length}
	return desc, err == nil && desc.Size > 0 && desc.Size <= oci.MaxManifestBytes && !isGenericType(desc.MediaType)
}

// Manifest downloads the manifest for ref, a tag or digest. It returns an *oci.MismatchError if the content does not
// match the digest in ref or, for a tag, the digest reported by the upstream. It returns oci.ErrUnsupported for Docker
// schema 1.
func (c *Client) Manifest(
	ctx context.Context, path, ref string, accept []string,
) (mediaType string, raw []byte, d oci.Digest, err error) {
	r, wanted, err := c.manifestRequest(path, ref, accept)
	if err != nil {
		return "", nil, oci.Digest{}, err
	}
	desc, raw, err := c.getManifest(ctx, r, wanted)
	return desc.MediaType, raw, desc.Digest, err
}

// manifestRequest returns the GET request for a manifest, and the expected digest if ref is a digest.
func (c *Client) manifestRequest(path, ref string, accept []string) (r request, wanted oci.Digest, err error) {
	reference, err := oci.ParseReference(ref)
	if err != nil {
		return request{}, oci.Digest{}, fmt.Errorf("get manifest of %s at %s: %w", path, c.cfg.Name, err)
	}
	if len(accept) == 0 {
		accept = oci.ManifestTypes()
	}

	return request{
		kind:       kindManifest,
		method:     http.MethodGet,
		repository: path,
		path:       "manifests/" + ref,
		accept:     strings.Join(accept, ", "),
		operation:  "get manifest " + ref + " of " + path,
		budget:     c.newBudget(),
	}, reference.Digest, nil
}

func (c *Client) getManifest(ctx context.Context, r request, wanted oci.Digest) (oci.Descriptor, []byte, error) {
	a, err := c.open(ctx, r)
	if err != nil {
		return oci.Descriptor{}, nil, err
	}
	raw, err := a.readAll(oci.MaxManifestBytes)
	if err != nil {
		return oci.Descriptor{}, nil, err
	}

	d := oci.Descriptor{MediaType: a.manifestType(raw), Size: int64(len(raw))}
	d.Digest, err = a.digestOf(wanted, raw)
	if verified := err == nil && !wanted.IsZero(); !verified && !a.isManifest(raw) {
		err = errWebPage
		c.health.record(r.kind, time.Now(), err)
	}
	if err == nil && oci.IsSchema1(d.MediaType) {
		err = errSchema1
	}
	if err != nil {
		return oci.Descriptor{}, nil, c.wrapError(ctx, r.operation, err)
	}

	c.learnAPIRoot(ctx, r.repository)
	return d, raw, nil
}

var errSchema1 = fmt.Errorf("%w: Docker schema 1", oci.ErrUnsupported)

// digestOf verifies raw against the wanted digest and returns that digest. If wanted is zero, it uses the
// Docker-Content-Digest header, if present.
func (a *response) digestOf(wanted oci.Digest, raw []byte) (oci.Digest, error) {
	want := wanted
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

// isManifest reports whether raw is a JSON object whose fields or Content-Type identify it as a manifest.
func (a *response) isManifest(raw []byte) bool {
	if oci.DetectManifestType(raw) != "" {
		return true
	}
	var object map[string]json.RawMessage
	return slices.Contains(oci.ManifestTypes(), mediaType(a.header.Get("Content-Type"))) &&
		json.Unmarshal(raw, &object) == nil
}

// manifestType returns the Content-Type header or, if that is generic, the type that the content implies.
func (a *response) manifestType(raw []byte) string {
	header := mediaType(a.header.Get("Content-Type"))
	if !isGenericType(header) {
		return header
	}
	return cmp.Or(oci.DetectManifestType(raw), header)
}

func isGenericType(mediaType string) bool {
	switch mediaType {
	case "", "application/json", "application/octet-stream", "text/plain", "text/html":
		return true
	}
	return false
}
