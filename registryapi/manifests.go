package registryapi

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/pulls/recorder"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// manifest handles GET and HEAD requests for a manifest. Like Docker Hub, it sends the manifest even if its media type
// is not in the Accept header.
func (h *Handler) manifest(w *response, r *http.Request, q wire.Request) error {
	ctx, cancel := h.untilFirstByte(w, r)
	defer cancel()

	head := r.Method == http.MethodHead
	m, err := h.registry.Manifest(ctx, q.Repo, q.Ref, acceptedTypes(r.Header), head)
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	if !q.Ref.Digest.IsZero() && m.Digest != q.Ref.Digest {
		return fmt.Errorf("requested manifest %s but got %s", q.Ref.Digest, m.Digest)
	}
	if oci.IsSchema1(m.MediaType) {
		return fmt.Errorf("%w: Docker schema 1", oci.ErrUnsupported)
	}
	if !head && int64(len(m.Raw)) != m.Size {
		return fmt.Errorf("manifest %s has %d bytes, expected %d", m.Digest, len(m.Raw), m.Size)
	}

	var lease *wire.Lease
	if !head {
		if m.Raw, lease, err = h.bodies.Send(w, m.Digest, m.Raw); err != nil {
			return err
		}
		defer lease.Release()
	}

	h.reportCredentials(r, q.Repo)
	h.recordManifest(w, recorder.Response{Result: pulls.OK, Digest: m.Digest, Manifest: m.Raw})

	etag := etagOf(m.Digest)
	setDigestHeaders(w.Header(), m.Digest, etag)
	if m.Stale {
		w.Header()["Warning"] = staleWarning
	}
	if len(r.Header["If-None-Match"]) > 0 && matchesETag(r.Header, etag) {
		w.WriteHeader(http.StatusNotModified)
		return nil
	}

	header := w.Header()
	header.Set("Content-Type", m.MediaType)
	header.Set("Content-Length", strconv.FormatInt(m.Size, 10))
	w.WriteHeader(http.StatusOK)
	if !head {
		lease.Write(w, m.Raw)
	}
	return nil
}

// acceptedTypes returns the media types in the Accept headers, in lower case and without parameters, or nil if there
// are none. Types with q=0 are omitted, and other weights are ignored.
func acceptedTypes(header http.Header) []string {
	types := make([]string, 0, 8)
	for _, line := range header["Accept"] {
		for one := range strings.SplitSeq(line, ",") {
			name, parameters, _ := strings.Cut(one, ";")
			name = strings.TrimSpace(name)
			if name != "" && !isExcluded(parameters) {
				types = append(types, strings.ToLower(name))
			}
		}
	}

	if len(types) == 0 {
		return nil
	}
	return types
}

// isExcluded reports whether the parameters of a media range contain a weight of zero, such as q=0 or q=0.0.
func isExcluded(parameters string) bool {
	for one := range strings.SplitSeq(parameters, ";") {
		key, value, _ := strings.Cut(one, "=")
		if strings.EqualFold(strings.TrimSpace(key), "q") {
			weight := strings.TrimSpace(value)
			return weight != "" && strings.Trim(weight, "0.") == ""
		}
	}
	return false
}

func (h *Handler) reportCredentials(r *http.Request, repo oci.Repository) {
	c := auth.CallerOf(r.Context())
	hasCreds := c.Authorization != "" || c.Granted
	if hasCreds && c.Local && !isRelayed(r) && h.cfg.OnLocalCredentials != nil {
		h.cfg.OnLocalCredentials(repo, c)
	}
}
