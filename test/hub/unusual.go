package hub

import (
	"crypto/hmac"
	"encoding/base64"
	"net/http"
	"net/url"
	"strings"
)

const cdnManifestPrefix = "/registry-v2/manifests/"

// redirectManifest redirects a manifest request to a CDN URL that is valid only for GET.
func (h *Hub) redirectManifest(w http.ResponseWriter, r *http.Request) {
	path := cdnManifestPrefix + strings.TrimPrefix(r.URL.Path, "/v2/")
	http.Redirect(w, r, h.publicURL(cdnEndpoint, r)+path+"?signature="+h.mac("GET "+path), http.StatusTemporaryRedirect)
}

// serveStoredManifest serves the URLs issued by redirectManifest.
func (h *Hub) serveStoredManifest(w http.ResponseWriter, r *http.Request) {
	if !hmac.Equal([]byte(h.mac(r.Method+" "+r.URL.Path)), []byte(r.URL.Query().Get("signature"))) {
		http.Error(w, "SignatureDoesNotMatch", http.StatusForbidden)
		return
	}

	inner := r.Clone(r.Context())
	inner.URL = &url.URL{Path: "/v2/" + strings.TrimPrefix(r.URL.Path, cdnManifestPrefix)}
	inner.RequestURI = inner.URL.Path
	h.backend.ServeHTTP(w, inner)
}

const (
	// cursorPage is the number of tags per page when Config.TagCursors is set.
	cursorPage = "2"
	// cursorPadding is the number of spaces appended to a cursor to make it longer than any valid tag.
	cursorPadding = 400
)

// cursorLinkHeader rewrites a pagination Link header, replacing the "n" and "last" parameters with an opaque cursor.
func cursorLinkHeader(link string) string {
	target, _, _ := strings.Cut(strings.TrimPrefix(link, "<"), ">")
	u, err := url.Parse(target)
	if err != nil {
		return link
	}

	text := u.Query().Get("last") + strings.Repeat(" ", cursorPadding)
	u.RawQuery = url.Values{"cursor": {base64.URLEncoding.EncodeToString([]byte(text))}}.Encode()
	return "<" + u.String() + `>; rel="next"`
}

// cursorQuery converts a cursor to the standard "n" and "last" parameters. A missing cursor selects the first page.
func cursorQuery(query url.Values) url.Values {
	text, _ := base64.URLEncoding.DecodeString(query.Get("cursor")) // an invalid cursor selects the first page
	return url.Values{"n": {cursorPage}, "last": {strings.TrimSpace(string(text))}}
}
