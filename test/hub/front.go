package hub

import (
	"bytes"
	"io"
	"net/http"
	"strings"

	"github.com/opencontainers/go-digest"
)

func (w *statusWriter) WriteHeader(status int) {
	w.status = status
	w.ResponseWriter.WriteHeader(status)
}

const maxManifest = 4 << 20

// serveHTTP passes a request to the token service, the CDN or the registry.
func (e *endpoint) serveHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case e.roles[authEndpoint] && r.URL.Path == "/token" && !e.hub.cfg.Basic:
		e.hub.serveToken(w, r)
	case e.roles[cdnEndpoint] && strings.HasPrefix(r.URL.Path, cdnPrefix):
		e.hub.serveCDN(w, r)
	case e.roles[cdnEndpoint] && strings.HasPrefix(r.URL.Path, cdnManifestPrefix):
		e.hub.serveStoredManifest(w, r)
	case e.roles[registryEndpoint]:
		e.hub.serveRegistry(w, r)
	default:
		http.NotFound(w, r)
	}
}

// serveRegistry applies faults, checks permissions and the pull limit, and then serves the content.
func (h *Hub) serveRegistry(w http.ResponseWriter, r *http.Request) {
	q := parseV2(r.Method, r.URL.Path)
	q.from = hostname(r.RemoteAddr)
	q.anonymous = h.isAnonymous(r)
	q.ranged = r.Header.Get("Range") != ""
	if q.kind == Blob && q.method == http.MethodGet && !h.cfg.NoRedirect {
		q.kind = Redirect
	}

	a := h.newResponse(w, r, q)
	defer a.finish()
	if !a.applyHeaderFaults(r, h.connectionFaults(q)) {
		return
	}

	a.Header().Set("Docker-Distribution-Api-Version", "registry/2.0")
	if q.kind == unknown {
		http.NotFound(a, r)
		return
	}

	c, ok := h.authorize(a, r, q)
	if !ok {
		return
	}

	h.stats.countRequest(q, r)
	h.stats.byUser(c.User, func(u *UserStats) { u.Requests++ })
	if q.kind == Manifest && !q.writes() && !h.pulls.admit(a, r, c.User, q.method) {
		h.stats.change(func(s *Stats) { s.RateLimited++ })
		return
	}

	matched := h.requestFaults(q)
	if !a.applyHeaderFaults(r, matched) {
		return
	}
	h.dispatch(a, r, matched)
}

func (h *Hub) dispatch(a *response, r *http.Request, matched []*activeFault) {
	switch {
	case a.q.kind == Ping:
		writeJSON(a, http.StatusOK, struct{}{})
	case a.q.kind == Redirect:
		h.serveRedirect(a, r, matched)
	case a.q.kind == Referrers && h.cfg.NoReferrersAPI:
		http.NotFound(a, r)
	case a.q.kind == Referrers:
		h.referrers.serve(a, r, a.q)
	case a.q.kind == Manifest && a.q.method == http.MethodPut:
		h.putManifest(a, r)
	case a.q.kind == Manifest && !a.q.writes() && h.cfg.RedirectManifests:
		h.redirectManifest(a, r)
	case a.q.kind == Tags && h.cfg.TagCursors:
		r.URL.RawQuery = cursorQuery(r.URL.Query()).Encode()
		h.backend.ServeHTTP(a, r)
	default:
		h.backend.ServeHTTP(a, r)
	}
}

// putManifest stores a manifest in the backend and updates the referrers index.
func (h *Hub) putManifest(a *response, r *http.Request) {
	raw, err := io.ReadAll(io.LimitReader(r.Body, maxManifest+1))
	if err != nil {
		writeError(a, http.StatusBadRequest, "MANIFEST_INVALID", "the manifest cannot be read")
		return
	}
	if len(raw) > maxManifest {
		writeError(a, http.StatusRequestEntityTooLarge, "MANIFEST_INVALID", "the manifest is too large")
		return
	}

	d := digest.FromBytes(raw)
	mediaType := r.Header.Get("Content-Type")
	subject := subjectOf(raw)
	if subject != "" && !h.cfg.NoReferrersAPI {
		a.Header().Set("OCI-Subject", subject.String())
	}

	r.Body = io.NopCloser(bytes.NewReader(raw))
	r.ContentLength = int64(len(raw))
	stored := &statusWriter{ResponseWriter: a}
	h.backend.ServeHTTP(stored, r)
	if stored.status == http.StatusCreated {
		h.referrers.record(a.q.repo, mediaType, d, raw)
	}
}

type statusWriter struct {
	http.ResponseWriter
	status int
}

// Unwrap returns the server's ResponseWriter for http.ResponseController.
func (w *statusWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
