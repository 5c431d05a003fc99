package adminserver_test

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminserver"
)

// loopbackHandler returns an admin API handler that is configured for a TCP listener on 127.0.0.1:5080.
func loopbackHandler(f adminserver.Backend) http.Handler {
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	cfg.Version = "v1.2.3"
	metrics := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "p2pd_up 1\n")
	})
	return adminserver.New(cfg, f, metrics, discardLogger())
}

// get sends a GET request for 127.0.0.1:5080 to h. If change is not nil, it modifies the request first.
func get(h http.Handler, path string, change func(*http.Request)) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodGet, path, nil)
	r.Host = "127.0.0.1:5080"
	if change != nil {
		change(r)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

// wantError checks that the response is a JSON error with the given status and code.
func wantError(t *testing.T, what string, w *httptest.ResponseRecorder, status int, code string) {
	t.Helper()
	var body struct {
		Error struct{ Code, Message string }
	}
	if err := json.Unmarshal(w.Body.Bytes(), &body); err != nil {
		t.Errorf("%s: response body %q is not valid JSON: %v", what, w.Body, err)
	}

	if w.Code != status || body.Error.Code != code || body.Error.Message == "" {
		t.Errorf("%s: response = %d %s; want %d %s with an error message", what, w.Code, w.Body, status, code)
	}
	if got := w.Header().Get("Content-Type"); got != "application/json" {
		t.Errorf("%s: Content-Type %q; want application/json", what, got)
	}
}

func TestReadOnlyEndpoints(t *testing.T) {
	h := loopbackHandler(newFarm(testMember{id: "a"}, testMember{id: "b"}))
	for path, want := range map[string]string{
		"/livez":                `"status": "live"`,
		"/readyz":               `"status": "ready"`,
		"/metrics":              "p2pd_up 1\n",
		"/v1/status":            `"degraded": false`,
		"/v1/status?timeout=5s": `"answered": 2`,
		"/v1/node":              `"id": "a"`,
		"/v1/members":           `"id": "b"`,
		"/v1/version":           `"version": "v1.2.3"`,
	} {
		w := get(h, path, nil)
		if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), want) {
			t.Errorf("GET %s = %d %s; want 200 and a body that contains %s", path, w.Code, w.Body, want)
		}
		if strings.HasPrefix(path, "/v1/") && !strings.Contains(w.Body.String(), `"schema_version": 1`) {
			t.Errorf("GET %s returned %s; want it to include schema_version 1", path, w.Body)
		}
		if strings.Contains(w.Body.String(), "null") {
			t.Errorf("GET %s returned %s; want empty lists instead of null", path, w.Body)
		}
	}
}

func TestReadyzReportsFailureReason(t *testing.T) {
	f := newFarm(testMember{id: "a"})
	f.ready = errors.New("rebuilding the index")

	w := get(loopbackHandler(f), "/readyz", nil)
	wantError(t, "/readyz", w, http.StatusServiceUnavailable, "not_ready")
	if !strings.Contains(w.Body.String(), "rebuilding the index") {
		t.Errorf("GET /readyz = %s; want it to contain %q", w.Body, f.ready)
	}

	if w := get(loopbackHandler(f), "/livez", nil); w.Code != http.StatusOK {
		t.Errorf("GET /livez = %d; want 200 even though the node is not ready", w.Code)
	}
}

func TestInvalidRequestsReturnJSONError(t *testing.T) {
	h := loopbackHandler(newFarm(testMember{id: "a"}))
	for _, row := range []struct {
		name, path string
		change     func(*http.Request)
		status     int
		code       string
	}{
		{"unknown path", "/v1/nothing", nil, 404, "no_such_endpoint"},
		{"root path", "/", nil, 404, "no_such_endpoint"},
		{"path with a trailing slash", "/v1/status/", nil, 404, "no_such_endpoint"},
		{"path with dots", "/v1/../v1/status", nil, 404, "no_such_endpoint"},
		{"pprof over TCP", "/debug/pprof/", nil, 404, "no_such_endpoint"},
		{"POST", "/v1/status", func(r *http.Request) { r.Method = http.MethodPost }, 405, "method_not_allowed"},
		{"OPTIONS", "/v1/status", func(r *http.Request) { r.Method = http.MethodOptions }, 405, "method_not_allowed"},
		{"GET with body", "/v1/status", func(r *http.Request) { r.ContentLength = -1 }, 400, "bad_request"},
		{"non-numeric timeout", "/v1/status?timeout=soon", nil, 400, "bad_request"},
		{"timeout without unit", "/v1/status?timeout=2", nil, 400, "bad_request"},
		{"zero timeout", "/v1/status?timeout=0s", nil, 400, "bad_request"},
		{"timeout too long", "/v1/status?timeout=1h", nil, 400, "bad_request"},
		{"DNS rebinding", "/v1/status", func(r *http.Request) { r.Host = "evil.example:5080" }, 421, "wrong_host"},
		{"missing Host header", "/livez", func(r *http.Request) { r.Host = "" }, 421, "wrong_host"},
		{"cross-origin request", "/v1/status", func(r *http.Request) {
			r.Header.Set("Origin", "https://evil.example")
		}, 403, "forbidden"},
		{"opaque Origin", "/v1/status", func(r *http.Request) { r.Header.Set("Origin", "null") }, 403, "forbidden"},
		{"cross-site request", "/v1/status", func(r *http.Request) {
			r.Header.Set("Sec-Fetch-Site", "cross-site")
		}, 403, "forbidden"},
	} {
		w := get(h, row.path, row.change)
		wantError(t, row.name, w, row.status, row.code)
		if row.status == 405 && w.Header().Get("Allow") != "GET, HEAD" {
			t.Errorf("%s: Allow header = %q; want GET, HEAD", row.name, w.Header().Get("Allow"))
		}
	}
}

func TestSameOriginRequestsAreAllowed(t *testing.T) {
	w := get(loopbackHandler(newFarm(testMember{id: "a"})), "/v1/status", func(r *http.Request) {
		r.Header.Set("Origin", "http://127.0.0.1:5080")
		r.Header.Set("Sec-Fetch-Site", "same-origin")
	})
	if w.Code != http.StatusOK {
		t.Errorf("same-origin GET /v1/status = %d %s; want 200", w.Code, w.Body)
	}
}

func TestResponsesHaveSecurityHeaders(t *testing.T) {
	h := loopbackHandler(newFarm(testMember{id: "a"}))
	for _, path := range []string{"/v1/status", "/metrics", "/nothing"} {
		header := get(h, path, nil).Header()
		for key, want := range map[string]string{
			"Cache-Control":                "no-store",
			"X-Content-Type-Options":       "nosniff",
			"Referrer-Policy":              "no-referrer",
			"Content-Security-Policy":      "default-src 'none'; frame-ancestors 'none'",
			"Cross-Origin-Resource-Policy": "same-origin",
			"Access-Control-Allow-Origin":  "",
		} {
			if got := header.Get(key); got != want {
				t.Errorf("GET %s: header %s = %q; want %q", path, key, got, want)
			}
		}
	}
}

func TestInternalErrorsHideDetails(t *testing.T) {
	f := newTrustFarm()
	f.err = errors.New("secret path")
	w := get(loopbackHandler(f), "/v1/trust/ca", nil)
	wantError(t, "GET /v1/trust/ca", w, http.StatusInternalServerError, "internal")
	if strings.Contains(w.Body.String(), "secret") {
		t.Errorf("GET /v1/trust/ca = %s; want the internal error message to be hidden", w.Body)
	}
}

// At most four status requests query the farm concurrently, so a fifth request has to wait.
func TestStatusQueuesExcessRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := loopbackHandler(newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}))

		start := time.Now()
		done := make(chan time.Duration, 5)
		for range 5 {
			go func() {
				if w := get(h, "/v1/status", nil); w.Code != http.StatusOK {
					t.Errorf("GET /v1/status = %d %s; want 200", w.Code, w.Body)
				}
				done <- time.Since(start)
			}()
		}

		for i := range 5 {
			want := 2 * time.Second
			if i == 4 {
				want *= 2
			}
			if got := <-done; got != want {
				t.Errorf("response %d arrived after %v; want %v", i, got, want)
			}
		}
	})
}

func TestStatusReturns503IfQueuedTooLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := loopbackHandler(newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}))
		ctx, cancel := context.WithCancel(t.Context())
		for range 4 {
			go get(h, "/v1/status?timeout=30s", func(r *http.Request) { *r = *r.WithContext(ctx) })
		}
		synctest.Wait()

		start := time.Now()
		wantError(t, "queued request", get(h, "/v1/status?timeout=1s", nil), http.StatusServiceUnavailable, "busy")
		if took := time.Since(start); took != 3*time.Second {
			t.Errorf("queued request failed after %v; want 3s", took)
		}
		cancel()
	})
}

func TestProfilingRequiresUnixSocket(t *testing.T) {
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	cfg.Profiles = true
	h := adminserver.New(cfg, newFarm(testMember{id: "a"}), nil, discardLogger())

	w := get(h, "/debug/pprof/goroutine?debug=1", nil)
	if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), "goroutine profile") {
		t.Errorf("GET /debug/pprof/goroutine = %d %.80s; want 200 and a goroutine profile", w.Code, w.Body)
	}

	wantError(t, "no metrics handler", get(h, "/metrics", nil), 404, "no_such_endpoint")
	if w := get(h, "/livez", func(r *http.Request) { r.Host = "any name" }); w.Code != http.StatusOK {
		t.Errorf("GET /livez over the unix socket with an arbitrary Host header = %d; want 200", w.Code)
	}

	cfg.UnixSocket = false
	if err := cfg.Validate(); err == nil {
		t.Error("Validate() with profiling on a TCP listener = nil; want an error")
	}
	wantError(t, "pprof over TCP",
		get(adminserver.New(cfg, newFarm(testMember{id: "a"}), nil, discardLogger()), "/debug/pprof/", nil),
		404, "no_such_endpoint")
}

func TestValidateReportsAllProblems(t *testing.T) {
	err := adminserver.Config{Listen: []string{"5080"}, Hosts: []string{"a:1"}, Profiles: true}.Validate()
	for _, want := range []string{"profiling", `"5080"`, `"a:1"`} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v; want an error that mentions %s", err, want)
		}
	}

	if err := adminserver.Default().Validate(); err != nil {
		t.Errorf("Default().Validate() = %v; want nil", err)
	}
}
