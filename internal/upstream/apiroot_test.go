package upstream_test

import (
	"errors"
	"net/http"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// otherRegistryHost serves a registry that is not Docker Hub.
const otherRegistryHost = cdnHost

type rootMemory struct{ exists atomic.Bool }

func (m *rootMemory) Exists() bool    { return m.exists.Load() }
func (m *rootMemory) Set(exists bool) { m.exists.Store(exists) }

// rootClient returns a client that remembers whether the registry has an API root. root handles the requests for that
// page, and rest handles all others.
func (r *distantRegistry) rootClient(hadRoot bool, root, rest http.HandlerFunc) (*upstream.Client, *rootMemory) {
	r.handle(otherRegistryHost, func(w http.ResponseWriter, q *http.Request) {
		if q.URL.Path == "/v2/" {
			r.mu.Lock()
			r.events = append(r.events, "root")
			r.mu.Unlock()
			root(w, q)
			return
		}
		rest(w, q)
	})

	memory := &rootMemory{}
	memory.Set(hadRoot)
	return r.client(func(cfg *upstream.Config) {
		cfg.URL = "https://" + otherRegistryHost
		cfg.APIRoot = memory
	}), memory
}

func serveWithoutToken(w http.ResponseWriter, q *http.Request) {
	q.Header.Set("Authorization", "any")
	serveRegistry(w, q)
}

func serveUnknownManifest(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusNotFound)
	_, _ = w.Write([]byte(`{"errors":[{"code":"MANIFEST_UNKNOWN"}]}`))
}

// A response to HEAD has no body, so even a working registry's 404 looks like that of a proxy (P17).
func TestAPIRootCheckIsShared(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c, _ := r.rootClient(true, serveWithoutToken, serveUnknownManifest)

		var lookups sync.WaitGroup
		for range 4 {
			lookups.Go(func() {
				for range 2 {
					if _, _, err := c.Resolve(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrNotFound) {
						t.Errorf("Resolve = %v; want %v", err, oci.ErrNotFound)
					}
				}
			})
		}
		lookups.Wait()

		if got := r.count("root"); got != 1 {
			t.Errorf("8 lookups of a missing tag sent %d requests for /v2/; want 1", got)
		}
	})
}

// A check from just before an outage must not turn the outage into a deletion (P15).
func TestAPIRootLossFollowsRecentCheck(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c, _ := r.rootClient(true, serveWithoutToken, serveUnknownManifest)
		_, _, _ = c.Resolve(t.Context(), repo, "1", nil)

		r.handle(otherRegistryHost, http.NotFound)
		if _, _, err := c.Resolve(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("Resolve = %v; want %v", err, oci.ErrUnavailable)
		}
	})
}

func TestAPIRootCheckDoesNotDelayLookup(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		hang := func(_ http.ResponseWriter, q *http.Request) { <-q.Context().Done() }
		c, _ := r.rootClient(false, hang, serveWithoutToken)

		began := time.Now()
		_, _, err := c.Resolve(t.Context(), repo, "1", nil)
		if took, limit := time.Since(began), 4*roundTripTime; err != nil || took > limit {
			t.Errorf("Resolve = %v after %v; want success within %v", err, took, limit)
		}
	})
}

// A server may require tokens and still have no API root. Its deleted tags must disappear once it has supplied a
// manifest while that page was missing (P16).
func TestAPIRootOfTokenRegistryCanBeAbsent(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c, _ := r.rootClient(false, http.NotFound, func(w http.ResponseWriter, q *http.Request) {
			if path.Base(q.URL.Path) == "deleted" {
				http.NotFound(w, q)
				return
			}
			serveRegistry(w, q)
		})
		r.resolveFor(c, time.Minute, 1, 10*time.Second)
		if got := r.count("root"); got > 0 {
			t.Errorf("successful lookups sent %d requests for /v2/; want 0", got)
		}

		_, _, _ = c.Resolve(t.Context(), repo, "deleted", nil)
		r.resolveFor(c, time.Minute, 1, 10*time.Second)
		if _, _, err := c.Resolve(t.Context(), repo, "deleted", nil); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("Resolve of a deleted tag = %v; want %v", err, oci.ErrNotFound)
		}
	})
}
