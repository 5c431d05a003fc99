package pushapi

import (
	"fmt"
	"io"
	"net/http"
	"time"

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

	raw, err := io.ReadAll(io.LimitReader(p.body, oci.MaxManifestBytes+1))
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

	m.Tags = p.tags
	if p.Ref.Tag != "" {
		m.Tags = []string{p.Ref.Tag}
	}

	ctx, cancel := h.withCommitTimeout(r)
	defer cancel()

	// The client's credentials or permissions may have been revoked while it was sending the manifest.
	if err := h.confirm(ctx, p.Repo.Path, auth.Write, time.Now()); err != nil {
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
