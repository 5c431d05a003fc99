package upstream_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

func TestResolveSkipsGetFallbackOnInsufficientScope(t *testing.T) {
	const (
		scope   = "insufficient_scope"
		invalid = "invalid_token"
	)
	for name, tc := range map[string]struct {
		host     string
		user     string
		problems []string // WWW-Authenticate error codes in the registry's first responses
		wantErr  error
		wantGets int
	}{
		"private repository":              {registryHost, "", []string{scope, scope}, oci.ErrUnauthorized, 0},
		"single scope denial":             {registryHost, "", []string{scope}, nil, 0},
		"expired token":                   {registryHost, "", []string{invalid, scope}, nil, 1},
		"scope denial then invalid token": {registryHost, "", []string{scope, invalid}, nil, 1},
		"with credentials":                {registryHost, "ann", []string{scope, scope}, nil, 1},
		"not Docker Hub":                  {cdnHost, "", []string{scope, scope}, nil, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
				r.handle(tc.host, serveRegistry)
				c := r.client(func(cfg *upstream.Config) {
					cfg.URL = "https://" + tc.host
					cfg.Username = tc.user
				})
				r.check(c.Ping(t.Context()))

				r.reset()
				r.handle(tc.host, func(w http.ResponseWriter, q *http.Request) {
					n := r.count("request " + tc.host)
					if n > len(tc.problems) {
						serveRegistry(w, q)
						return
					}
					w.Header().Set("WWW-Authenticate",
						fmt.Sprintf(`Bearer realm="https://%s/token",error=%q`, tokenHost, tc.problems[n-1]))
					w.WriteHeader(http.StatusUnauthorized)
				})

				_, _, err := c.Resolve(t.Context(), repo, "1", nil)
				gets := r.count("request " + tc.host + " GET")
				if !errors.Is(err, tc.wantErr) || gets != tc.wantGets {
					t.Errorf("Resolve() returned error %v after %d GET requests; want error %v after %d GET requests",
						err, gets, tc.wantErr, tc.wantGets)
				}
			})
		})
	}
}

// Some registries reject every HEAD request with 404, so only Docker Hub's response for a cosign tag is final (P7).
func TestResolveTrusts404OnlyForHubSignature(t *testing.T) {
	signature := oci.SignatureTag(digestOf([]byte("image")))
	prefix := strings.TrimSuffix(signature, ".sig")
	for name, tc := range map[string]struct {
		host, tag string
		status    int // of the HEAD request
		wantErr   error
		wantGets  int
	}{
		"signature":      {registryHost, signature, http.StatusNotFound, oci.ErrNotFound, 0},
		"attestation":    {registryHost, prefix + ".att", http.StatusNotFound, oci.ErrNotFound, 0},
		"SBOM":           {registryHost, prefix + ".sbom", http.StatusNotFound, oci.ErrNotFound, 0},
		"other suffix":   {registryHost, prefix + ".v1", http.StatusNotFound, nil, 1},
		"longer suffix":  {registryHost, prefix + ".v1.att", http.StatusNotFound, nil, 1},
		"no suffix":      {registryHost, prefix, http.StatusNotFound, nil, 1},
		"other status":   {registryHost, signature, http.StatusMethodNotAllowed, nil, 1},
		"other tag":      {registryHost, "1.sig", http.StatusNotFound, nil, 1},
		"other registry": {cdnHost, signature, http.StatusNotFound, nil, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
				r.handle(tc.host, func(w http.ResponseWriter, q *http.Request) {
					if q.Method == http.MethodHead {
						w.WriteHeader(tc.status)
						return
					}
					serveRegistry(w, q)
				})
				c := r.client(func(cfg *upstream.Config) { cfg.URL = "https://" + tc.host })
				r.check(c.Ping(t.Context()))
				r.reset()

				_, _, err := c.Resolve(t.Context(), repo, tc.tag, nil)
				gets := r.count("request " + tc.host + " GET")
				if !errors.Is(err, tc.wantErr) || gets != tc.wantGets {
					t.Errorf("Resolve() = %v after %d GET requests; want %v after %d",
						err, gets, tc.wantErr, tc.wantGets)
				}
			})
		})
	}
}
