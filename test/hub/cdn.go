package hub

import (
	"crypto/hmac"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/opencontainers/go-digest"
)

func (w *statusRecorder) Header() http.Header { return w.header }

func (w *statusRecorder) WriteHeader(status int) { w.status = status }

func (w *statusRecorder) Write(p []byte) (int, error) { return len(p), nil }

// cdnPrefix is the path prefix that Docker Hub's CDN uses for blobs.
const cdnPrefix = "/registry-v2/docker/registry/v2/blobs/"

// cdnLocation returns a signed CDN URL for the requested blob, with the given expiry time.
func (h *Hub) cdnLocation(r *http.Request, q request, expires time.Time) (string, error) {
	d, err := digest.Parse(q.ref)
	if err != nil {
		return "", err
	}

	path := fmt.Sprintf("%s%s/%s/%s/data", cdnPrefix, d.Algorithm(), d.Encoded()[:2], d.Encoded())
	v := url.Values{"repo": {q.repo}, "expires": {strconv.FormatInt(expires.UnixNano(), 10)}}
	v.Set("signature", h.mac(path+"?"+v.Encode()))
	return h.publicURL(cdnEndpoint, r) + path + "?" + v.Encode(), nil
}

// serveRedirect redirects a blob GET request to the CDN. It responds with 404 if the blob is not in the repository.
func (h *Hub) serveRedirect(a *response, r *http.Request, matched []*activeFault) {
	if status := h.statBlob(r); status != http.StatusOK {
		if status == http.StatusNotFound {
			writeErrorDetail(a, status, "BLOB_UNKNOWN", "blob unknown to registry", a.q.ref)
			return
		}
		writeError(a, status, errorCode(status), "the blob cannot be found")
		return
	}

	expires := time.Now().Add(h.cfg.RedirectTTL)
	if findFault(matched, Expired) != nil {
		expires = time.Now().Add(-time.Second)
	}
	location, err := h.cdnLocation(r, a.q, expires)
	if err != nil {
		writeError(a, http.StatusBadRequest, "DIGEST_INVALID", err.Error())
		return
	}

	if f := findFault(matched, Elsewhere); f != nil {
		location = f.URL + strings.TrimPrefix(location, h.publicURL(cdnEndpoint, r))
	}
	http.Redirect(a, r, location, http.StatusTemporaryRedirect)
}

// statBlob sends the backend a HEAD request for the blob and returns the status code.
func (h *Hub) statBlob(r *http.Request) int {
	head := r.Clone(r.Context())
	head.Method = http.MethodHead
	head.Header.Del("Range")
	head.Body = http.NoBody

	w := &statusRecorder{header: http.Header{}, status: http.StatusOK}
	h.backend.ServeHTTP(w, head)
	return w.status
}

// statusRecorder is a ResponseWriter that keeps only the status.
type statusRecorder struct {
	header http.Header
	status int
}

// serveCDN serves signed URLs. Like a real CDN, it does not check tokens.
func (h *Hub) serveCDN(w http.ResponseWriter, r *http.Request) {
	q, problem := h.cdnRequest(r)
	a := h.newResponse(w, r, q)
	a.fromCDN = true

	if !a.applyHeaderFaults(r, h.connectionFaults(q)) {
		return
	}
	if problem != "" {
		http.Error(a, problem, http.StatusForbidden)
		return
	}

	if h.cfg.MaxDownloads > 0 && q.method == http.MethodGet {
		defer h.downloads.Add(-1)
		if h.downloads.Add(1) > int64(h.cfg.MaxDownloads) {
			h.stats.change(func(s *Stats) { s.RateLimited++ })
			writeError(a, http.StatusTooManyRequests, errorCode(http.StatusTooManyRequests),
				"too many downloads at once")
			return
		}
	}

	h.stats.countRequest(q, r)
	if !a.applyHeaderFaults(r, h.requestFaults(q)) {
		return
	}
	defer a.finish()

	inner := r.Clone(r.Context())
	inner.URL = &url.URL{Path: "/v2/" + q.repo + "/blobs/" + q.ref}
	inner.RequestURI = inner.URL.Path
	inner.Header.Del("Authorization")
	h.backend.ServeHTTP(a, inner)
}

// cdnRequest parses and verifies a signed URL. It returns a non-empty error message if the URL is invalid or has
// expired.
func (h *Hub) cdnRequest(r *http.Request) (q request, problem string) {
	q = request{kind: Blob, method: r.Method, from: hostname(r.RemoteAddr), ranged: r.Header.Get("Range") != ""}
	parts := strings.Split(strings.TrimPrefix(r.URL.Path, cdnPrefix), "/")
	v := r.URL.Query()
	if len(parts) != 4 || (r.Method != http.MethodGet && r.Method != http.MethodHead) {
		return q, "AccessDenied"
	}

	q.repo = v.Get("repo")
	q.ref = parts[0] + ":" + parts[2]

	signature := v.Get("signature")
	v.Del("signature")
	if !hmac.Equal([]byte(h.mac(r.URL.Path+"?"+v.Encode())), []byte(signature)) {
		return q, "AccessDenied: the signature does not match"
	}

	expires, err := strconv.ParseInt(v.Get("expires"), 10, 64)
	if err != nil || time.Now().UnixNano() > expires {
		return q, "AccessDenied: the request has expired"
	}
	return q, ""
}
