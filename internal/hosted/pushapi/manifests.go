package pushapi

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// putManifest handles a manifest PUT by storing the manifest and setting its tag, if any. A push by digest may specify
// tags in the query string.
func (h *Handler) putManifest(w http.ResponseWriter, r *http.Request, p push) error {
	if r.ContentLength > oci.MaxManifestBytes {
		return fmt.Errorf("manifest of %d bytes: %w", r.ContentLength, oci.ErrTooLarge)
	}
	if p.Ref.Tag != "" && len(p.tags) > 0 {
		return wire.BadRequest(wire.CodeTagInvalid, "tag parameters are allowed only when pushing by digest", "tag")
	}

	raw, lease, err := h.readManifest(r, p.body)
	defer lease.Release()
	if errors.Is(err, errUploadTaken) {
		return fmt.Errorf("%w: its memory was needed for another manifest", errTooSlow)
	}
	if err != nil {
		return err
	}
	if len(raw) > oci.MaxManifestBytes {
		return fmt.Errorf("manifest: %w", oci.ErrTooLarge)
	}

	m, err := hosted.ParsePushed(r.Header.Get("Content-Type"), raw, p.Ref)
	if err != nil {
		return err
	}

	m.RecordAs = audit.Push
	m.Tags = p.tags
	if p.Ref.Tag != "" {
		m.Tags = []string{p.Ref.Tag}
	}

	ctx, cancel := h.withCommitTimeout(r)
	defer cancel()

	// The client's credentials or permissions may have been revoked while it was sending the manifest.
	if ctx, err = h.confirmActor(ctx, p.Repo, auth.Write); err != nil {
		return err
	}

	if err := h.registry.CheckNesting(ctx, p.Repo, m); err != nil {
		return wire.ContextError(ctx, err)
	}
	if err := h.registry.PutManifest(ctx, p.Repo, m); err != nil {
		return wire.ContextError(ctx, err)
	}

	header := w.Header()
	header.Set("Docker-Content-Digest", m.Digest.String())
	if m.Manifest.Subject != nil {
		header.Set("OCI-Subject", m.Manifest.Subject.Digest.String())
	}
	for _, tag := range p.tags {
		header.Add("OCI-Tag", tag)
	}

	return h.respond(w, http.StatusCreated, p.Location("/manifests/"+m.Digest.String()))
}

// readManifest reads a manifest, or one byte more than the size limit. The caller must release the Lease, even after an
// error.
func (h *Handler) readManifest(r *http.Request, body *requestBody) ([]byte, *wire.Lease, error) {
	var raw bytes.Buffer
	size := r.ContentLength
	if size < 0 {
		if n, err := raw.ReadFrom(io.LimitReader(body, wire.SmallBody+1)); err != nil || n <= wire.SmallBody {
			return raw.Bytes(), nil, err
		}
		size = oci.MaxManifestBytes
	}

	lease, err := h.bodies.Receive(size, body.interrupt)
	if err != nil {
		return nil, nil, err
	}

	raw.Grow(int(size) - raw.Len() + bytes.MinRead + 1) // avoids doubling the buffer at the end
	_, err = raw.ReadFrom(io.LimitReader(lease.Reader(body), oci.MaxManifestBytes+1-int64(raw.Len())))

	manifest := raw.Bytes()
	if int64(len(manifest)) < size { // free the unused memory
		manifest = bytes.Clone(manifest)
	}
	lease.Received(int64(len(manifest)))
	return manifest, lease, err
}
