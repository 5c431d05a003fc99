package registryapi

import (
	"net/http"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// claimsGrant reports whether r comes from this host and claims to be a pull started by p2pengine.
func (h *Handler) claimsGrant(r *http.Request) bool {
	if h.cfg.Grants == nil || isRelayed(r) || !auth.CallerOf(r.Context()).Local {
		return false
	}
	return h.cfg.Grants.IsClaimed(r, nsOf(r))
}

// nsOf returns the ns query parameter of r. It ignores parse errors, because wire.ParseRequest reports them later.
func nsOf(r *http.Request) string {
	q, _ := wire.ParseQuery(r.URL.RawQuery)
	return q.NS
}

// serveGranted handles a GET or HEAD request that presents a grant (see Grants). Authorization does not involve the
// upstream, so it works during an outage.
func (h *Handler) serveGranted(w *response, r *http.Request) error {
	secret, u, err := h.cfg.Grants.Parse(r, nsOf(r))
	if err != nil {
		w.anyChallenge = true
		return err
	}

	q, err := wire.ParseRequest(u, h.namesFor(r))
	w.kind = q.Kind
	w.bytesCounter = h.metrics.bytesByKind[q.Kind]
	if err != nil {
		return err
	}

	if q.Kind == wire.KindBase {
		return nil
	}
	isContent := q.Kind == wire.KindManifest || q.Kind == wire.KindBlob || q.Kind == wire.KindReferrers
	if !isContent || !h.cfg.Grants.Covers(secret, q.Repo) {
		return &auth.DeniedError{Message: "p2pengine has not been granted permission to make this request"}
	}

	caller := auth.CallerOf(r.Context())
	caller.Authorization = "" // never forward this request's credentials upstream
	caller.Granted = true
	r = r.WithContext(mirror.WithRequest(r.Context(), caller))

	h.beginRecording(w, r, q)
	if q.Kind == wire.KindBlob {
		return h.blob(w, r, q) // h.read might relay a HEAD to a server, which would reject the grant
	}
	return h.read(w, r, q)
}
