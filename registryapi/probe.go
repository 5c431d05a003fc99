package registryapi

import (
	"cmp"
	"net/http"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/registryapi/wire"
)

const (
	maxProbes     = 256
	probeLifetime = 5 * time.Minute
	// probeResponseDelay delays the response to a test pull, so that p2pctl can cancel the pull before the engine falls
	// back to the upstream.
	probeResponseDelay = 5 * time.Second
)

// serveProbe handles two kinds of request: test pulls started by p2pctl, and queries that ask whether a test pull
// arrived (see oci.ProbePrefix). Neither exposes content, so there is no access check. For any other request,
// serveProbe returns false.
func (h *Handler) serveProbe(w http.ResponseWriter, r *http.Request) bool {
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	if !isRead || !strings.Contains(r.URL.Path, oci.ProbePrefix) || r.ContentLength != 0 || !h.allowsHost(r) {
		return false
	}

	if path := strings.TrimPrefix(r.URL.Path, "/"); strings.HasPrefix(path, oci.ProbePrefix) {
		upstream := cmp.Or(r.URL.Query().Get("ns"), h.cfg.Names.Default)
		if _, arrived := h.probes.Get(oci.Repository{Upstream: upstream, Path: path}); !arrived {
			w.WriteHeader(http.StatusNoContent)
		}
		return true
	}

	q, err := wire.ParseRequest(r.URL, h.namesFor(r))
	if err != nil || q.Kind != wire.KindManifest || !strings.HasPrefix(q.Repo.Path, oci.ProbePrefix) {
		return false
	}

	// Clone the strings to avoid retaining the whole request line.
	h.probes.Set(oci.Repository{Upstream: strings.Clone(q.Repo.Upstream), Path: strings.Clone(q.Repo.Path)}, struct{}{})
	_ = sleep.For(r.Context(), probeResponseDelay)
	wire.NotFound(wire.KindManifest).Write(w)
	return true
}
