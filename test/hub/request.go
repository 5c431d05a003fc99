package hub

import (
	"net/http"
	"strings"
)

// Kind is the type of a request.
type Kind string

// Request kinds. A blob GET has kind Redirect when the registry redirects it to the CDN. All other blob requests have
// kind Blob, including the follow-up request to the CDN.
const (
	Any       Kind = ""
	Ping      Kind = "ping"
	Token     Kind = "token"
	Manifest  Kind = "manifest"
	Blob      Kind = "blob"
	Redirect  Kind = "redirect"
	Upload    Kind = "upload"
	Tags      Kind = "tags"
	Referrers Kind = "referrers"
	Catalog   Kind = "catalog"
	unknown   Kind = "unknown"
)

type request struct {
	kind   Kind
	method string
	repo   string
	ref    string // tag, digest or upload session

	from      string // the client's IP address
	anonymous bool   // the request has no user credentials
	ranged    bool   // the request has a Range header
}

// writes reports whether the request requires write access.
func (q request) writes() bool {
	return q.kind == Upload || (q.method != http.MethodGet && q.method != http.MethodHead)
}

// reference returns the request's key in Stats.Manifests.
func (q request) reference() string {
	if strings.Contains(q.ref, ":") {
		return q.repo + "@" + q.ref
	}
	return q.repo + ":" + q.ref
}

// parseV2 parses the path of a registry API request. If the path is not recognized, the returned request has kind
// "unknown".
func parseV2(method, path string) request {
	q := request{kind: unknown, method: method}
	rest, ok := strings.CutPrefix(path, "/v2/")
	if !ok {
		return q
	}

	if rest == "" {
		q.kind = Ping
		return q
	}
	if rest == "_catalog" {
		q.kind = Catalog
		return q
	}

	parts := strings.Split(rest, "/")
	n := len(parts)
	switch {
	case n >= 4 && parts[n-3] == "blobs" && parts[n-2] == "uploads":
		q.kind = Upload
		q.repo = strings.Join(parts[:n-3], "/")
		q.ref = parts[n-1]
	case n >= 3 && parts[n-2] == "tags" && parts[n-1] == "list":
		q.kind = Tags
		q.repo = strings.Join(parts[:n-2], "/")
	case n >= 3 && parts[n-2] == "manifests":
		q.kind = Manifest
		q.repo = strings.Join(parts[:n-2], "/")
		q.ref = parts[n-1]
	case n >= 3 && parts[n-2] == "blobs" && parts[n-1] != "uploads":
		q.kind = Blob
		q.repo = strings.Join(parts[:n-2], "/")
		q.ref = parts[n-1]
	case n >= 3 && parts[n-2] == "blobs":
		q.kind = Upload
		q.repo = strings.Join(parts[:n-2], "/")
	case n >= 3 && parts[n-2] == "referrers":
		q.kind = Referrers
		q.repo = strings.Join(parts[:n-2], "/")
		q.ref = parts[n-1]
	}

	if q.repo == "" {
		q.kind = unknown
	}
	return q
}
