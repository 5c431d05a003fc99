package registryapi

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

func (h *Handler) tags(w *response, r *http.Request, q wire.Request) error {
	n, err := wire.PageSize(q.Query.N)
	if err != nil {
		return err
	}
	if q.Query.N != "" && n == 0 { // the specification requires an empty list for n=0
		return h.bodies.WriteJSON(w, "application/json", wire.TagList(q.Name, []string{}))
	}

	ctx, cancel := h.untilFirstByte(w, r)
	defer cancel()
	page, err := h.registry.Tags(ctx, q.Repo, n, q.Query.Last)
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	if err := setLinkHeaderFromUpstream(w.Header(), r.URL.Path, q.Query, page.LinkHeader); err != nil {
		return err
	}
	if page.Stale {
		w.Header()["Warning"] = staleWarning
	}
	return h.bodies.WriteJSON(w, "application/json", page.Raw)
}

// referrers serves an OCI index of the upstream manifests whose subject is q.Digest. Pagination is not supported.
func (h *Handler) referrers(w *response, r *http.Request, q wire.Request) error {
	ctx, cancel := h.untilFirstByte(w, r)
	defer cancel()

	page, err := h.registry.Referrers(ctx, q.Repo, q.Digest, q.Query.ArtifactType)
	if err != nil {
		return wire.ContextError(ctx, err)
	}
	if page.LinkHeader != "" {
		return fmt.Errorf("%w: paginated referrers list", oci.ErrUnsupported)
	}

	if page.Filtered && q.Query.ArtifactType != "" {
		w.Header().Set("OCI-Filters-Applied", "artifactType")
	}
	if page.Stale {
		w.Header()["Warning"] = staleWarning
	}
	return h.bodies.WriteJSON(w, oci.MediaTypeOCIIndex, page.Raw)
}

// setLinkHeaderFromUpstream rewrites the upstream's Link header to point to this node, so that clients fetch the next
// page through the mirror. It does nothing if linkHeader is empty.
func setLinkHeaderFromUpstream(header http.Header, path string, q wire.Query, linkHeader string) error {
	if linkHeader == "" {
		return nil
	}
	next, err := nextPage(linkHeader)
	if err != nil {
		return err
	}
	wire.SetLinkHeader(header, path, q, next)
	return nil
}

// nextPage extracts the "n" and "last" query parameters from an upstream's Link header. It returns oci.ErrUnsupported
// if "last" is missing or invalid.
func nextPage(linkHeader string) (url.Values, error) {
	target, ok := strings.CutPrefix(strings.TrimSpace(linkHeader), "<")
	target, _, found := strings.Cut(target, ">")
	if !ok || !found {
		return nil, fmt.Errorf("%w: Link header %.200q", oci.ErrUnsupported, linkHeader)
	}

	u, err := url.Parse(target)
	if err != nil {
		return nil, fmt.Errorf("%w: Link header: %w", oci.ErrUnsupported, err)
	}

	given := u.Query()
	next := url.Values{}
	for _, key := range []string{"n", "last"} {
		if value := given.Get(key); value != "" {
			next.Set(key, value)
		}
	}

	if next.Get("last") == "" || !wire.IsShortASCII(next.Get("last")) {
		return nil, fmt.Errorf("%w: Link header %.200q", oci.ErrUnsupported, linkHeader)
	}
	return next, nil
}
