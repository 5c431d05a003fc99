// Package browser detects cross-origin browser requests. A web page can send requests to any address that its visitor
// can reach, including loopback. Start with IsCrossOrigin.
package browser

import (
	"net/http"
	"net/url"
	"strings"
)

// IsCrossOrigin reports whether r's Origin or Sec-Fetch-Site header indicates a cross-origin request. Only browsers
// send these headers, and not always; see HidesOrigin.
func IsCrossOrigin(r *http.Request) bool {
	switch r.Header.Get("Sec-Fetch-Site") {
	case "", "same-origin", "none": // "none" indicates user-initiated navigation
	default:
		return true
	}

	origin := r.Header.Get("Origin")
	if origin == "" {
		return false
	}
	u, err := url.Parse(origin)
	return err != nil || u.Host != r.Host
}

// HidesOrigin reports whether r comes from a browser but has neither an Origin nor a Sec-Fetch-Site header. Browsers
// omit both from unencrypted GET requests to any host other than localhost or a loopback address.
func HidesOrigin(r *http.Request) bool {
	return strings.HasPrefix(r.UserAgent(), "Mozilla/") &&
		r.Header.Get("Sec-Fetch-Site") == "" && r.Header.Get("Origin") == ""
}
