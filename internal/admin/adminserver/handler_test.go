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

// loopback returns the Handler of an HTTP listener on 127.0.0.1:5080.
func loopback(f adminserver.Backend) http.Handler {
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	cfg.Version = "v1.2.3"
	metrics := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "p2pd_up 1\n")
	})
	return adminserver.New(cfg, f, metrics, discard())
}

// get sends a GET request as a client on this host would. change may modify the request; it may be nil.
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

// wantError reports a test error unless the answer is a JSON error with the given status and code.
func wantError(t *testing.T, what string, w *httptest.ResponseRecorder, status int, code string) {
	t.Helper()
	var body struct {
		Error struct{ Code, Message string }
	}
	if err := json.Unmarshal(w.Body.Bytes(), &body); err != nil {
		t.Errorf("%s: %q is not JSON: %v", what, w.Body, err)
	}
	if w.Code != status || body.Error.Code != code || body.Error.Message == "" {
		t.Errorf("%s: %d %s; want %d %s with a message", what, w.Code, w.Body, status, code)
	}
	if got := w.Header().Get("Content-Type"); got != "application/json" {
		t.Errorf("%s: Content-Type %q; want application/json", what, got)
	}
}

func TestEachEndpointReturnsItsDocument(t *testing.T) {
	h := loopback(newFarm(testMember{id: "a"}, testMember{id: "b"}))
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
			t.Errorf("GET %s: %d %s; want 200 with %s", path, w.Code, w.Body, want)
		}
		if strings.HasPrefix(path, "/v1/") && !strings.Contains(w.Body.String(), `"schema_version": 1`) {
			t.Errorf("GET %s: %s; want a schema version", path, w.Body)
		}
		if strings.Contains(w.Body.String(), "null") {
			t.Errorf("GET %s: %s; want empty lists rather than null", path, w.Body)
		}
	}
}

func TestReadyzReportsWhyTheNodeIsNotReady(t *testing.T) {
	f := newFarm(testMember{id: "a"})
	f.ready = errors.New("rebuilding the index")
	w := get(loopback(f), "/readyz", nil)
	wantError(t, "/readyz", w, http.StatusServiceUnavailable, "not_ready")
	if !strings.Contains(w.Body.String(), "rebuilding the index") {
		t.Errorf("/readyz: %s; want the reason", w.Body)
	}
	if w := get(loopback(f), "/livez", nil); w.Code != http.StatusOK {
		t.Errorf("/livez: %d; want 200 of a node that is not ready", w.Code)
	}
}

func TestInvalidRequestsGetAJSONError(t *testing.T) {
	h := loopback(newFarm(testMember{id: "a"}))
	for _, row := range []struct {
		what, path string
		change     func(*http.Request)
		status     int
		code       string
	}{
		{"unknown path", "/v1/nothing", nil, 404, "no_such_endpoint"},
		{"root", "/", nil, 404, "no_such_endpoint"},
		{"path with a trailing slash", "/v1/status/", nil, 404, "no_such_endpoint"},
		{"path with dots", "/v1/../v1/status", nil, 404, "no_such_endpoint"},
		{"profiles on loopback", "/debug/pprof/", nil, 404, "no_such_endpoint"},
		{"POST", "/v1/status", func(r *http.Request) { r.Method = http.MethodPost }, 405, "method_not_allowed"},
		{"OPTIONS", "/v1/status", func(r *http.Request) { r.Method = http.MethodOptions }, 405, "method_not_allowed"},
		{"body", "/v1/status", func(r *http.Request) { r.ContentLength = -1 }, 400, "bad_request"},
		{"timeout in words", "/v1/status?timeout=soon", nil, 400, "bad_request"},
		{"timeout without unit", "/v1/status?timeout=2", nil, 400, "bad_request"},
		{"timeout of zero", "/v1/status?timeout=0s", nil, 400, "bad_request"},
		{"timeout of an hour", "/v1/status?timeout=1h", nil, 400, "bad_request"},
		{"rebound name", "/v1/status", func(r *http.Request) { r.Host = "evil.example:5080" }, 421, "wrong_host"},
		{"no Host", "/livez", func(r *http.Request) { r.Host = "" }, 421, "wrong_host"},
		{"other origin", "/v1/status", func(r *http.Request) {
			r.Header.Set("Origin", "https://evil.example")
		}, 403, "forbidden"},
		{"opaque Origin", "/v1/status", func(r *http.Request) { r.Header.Set("Origin", "null") }, 403, "forbidden"},
		{"cross-site request", "/v1/status", func(r *http.Request) {
			r.Header.Set("Sec-Fetch-Site", "cross-site")
		}, 403, "forbidden"},
	} {
		w := get(h, row.path, row.change)
		wantError(t, row.what, w, row.status, row.code)
		if row.status == 405 && w.Header().Get("Allow") != "GET, HEAD" {
			t.Errorf("%s: Allow is %q; want GET, HEAD", row.what, w.Header().Get("Allow"))
		}
	}
}

func TestSameOriginRequestsAreAllowed(t *testing.T) {
	w := get(loopback(newFarm(testMember{id: "a"})), "/v1/status", func(r *http.Request) {
		r.Header.Set("Origin", "http://127.0.0.1:5080")
		r.Header.Set("Sec-Fetch-Site", "same-origin")
	})
	if w.Code != http.StatusOK {
		t.Errorf("same origin: %d %s; want 200", w.Code, w.Body)
	}
}

func TestAnswersHaveSecurityHeaders(t *testing.T) {
	h := loopback(newFarm(testMember{id: "a"}))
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
				t.Errorf("GET %s: %s is %q; want %q", path, key, got, want)
			}
		}
	}
}

func TestInternalErrorsHideTheirDetails(t *testing.T) {
	f := newTrustFarm()
	f.err = errors.New("secret path")
	w := get(loopback(f), "/v1/trust/ca", nil)
	wantError(t, "tokens", w, http.StatusInternalServerError, "internal")
	if strings.Contains(w.Body.String(), "secret") {
		t.Errorf("GET /v1/trust/ca: %s; want no detail", w.Body)
	}
}

func TestFifthFarmQueryWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := loopback(newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}))
		start := time.Now()
		done := make(chan time.Duration, 5)
		for range 5 {
			go func() {
				if w := get(h, "/v1/status", nil); w.Code != http.StatusOK {
					t.Errorf("status: %d %s; want 200", w.Code, w.Body)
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
				t.Errorf("answer %d came after %v; want %v", i, got, want)
			}
		}
	})
}

func TestFarmQueryFailsAfterWaitingTooLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := loopback(newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}))
		ctx, cancel := context.WithCancel(t.Context())
		for range 4 {
			go get(h, "/v1/status?timeout=30s", func(r *http.Request) { *r = *r.WithContext(ctx) })
		}
		synctest.Wait()
		start := time.Now()
		wantError(t, "fifth", get(h, "/v1/status?timeout=1s", nil), http.StatusServiceUnavailable, "busy")
		if took := time.Since(start); took != 3*time.Second {
			t.Errorf("the fifth request failed after %v; want 3s", took)
		}
		cancel()
	})
}

func TestProfilesNeedTheUnixSocket(t *testing.T) {
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	cfg.Profiles = true
	h := adminserver.New(cfg, newFarm(testMember{id: "a"}), nil, discard())
	if w := get(h, "/debug/pprof/goroutine?debug=1", nil); w.Code != http.StatusOK ||
		!strings.Contains(w.Body.String(), "goroutine profile") {
		t.Errorf("profile: %d %.80s; want a goroutine profile", w.Code, w.Body)
	}
	wantError(t, "no metrics handler", get(h, "/metrics", nil), 404, "no_such_endpoint")
	if w := get(h, "/livez", func(r *http.Request) { r.Host = "any name" }); w.Code != http.StatusOK {
		t.Errorf("unix socket with another Host: %d; want 200", w.Code)
	}
	cfg.UnixSocket = false
	if err := cfg.Validate(); err == nil {
		t.Error("Validate() of profiles on loopback = nil; want an error")
	}
	wantError(t, "profiles over TCP",
		get(adminserver.New(cfg, newFarm(testMember{id: "a"}), nil, discard()), "/debug/pprof/", nil),
		404, "no_such_endpoint")
}

func TestValidateReportsAllProblems(t *testing.T) {
	err := adminserver.Config{Listen: []string{"5080"}, Hosts: []string{"a:1"}, Profiles: true}.Validate()
	for _, want := range []string{"profiling", `"5080"`, `"a:1"`} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v; want it to name %s", err, want)
		}
	}
	if err := adminserver.Default().Validate(); err != nil {
		t.Errorf("Default().Validate() = %v; want nil", err)
	}
}
