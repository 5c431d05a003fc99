package registryapi_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestErrorsMapToOCICodes(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.Refer = func(oci.Digest, string) (mirror.Page, error) { return mirror.Page{}, nil }
	server := serve(t, registrytest.Config(), registry)
	paths := map[string]string{
		"manifest":  "/v2/library/app/manifests/1",
		"blob":      "/v2/library/app/blobs/" + registrytest.UnknownDigest,
		"tags":      "/v2/library/app/tags/list",
		"referrers": "/v2/library/app/referrers/" + registrytest.UnknownDigest,
	}

	for _, test := range []struct {
		err    error
		status int
		codes  map[string]string // error code for each request kind; the key "" holds the default
	}{
		{
			oci.ErrNotFound, 404,
			map[string]string{"": "MANIFEST_UNKNOWN", "blob": "BLOB_UNKNOWN", "tags": "NAME_UNKNOWN"},
		},
		{oci.ErrNameUnknown, 404, map[string]string{"": "NAME_UNKNOWN"}},
		{oci.ErrUnauthorized, 401, map[string]string{"": "UNAUTHORIZED"}},
		{oci.ErrDenied, 403, map[string]string{"": "DENIED"}},
		{oci.ErrUnsupported, 404, map[string]string{"": "UNSUPPORTED"}},
		{oci.ErrUnavailable, 503, map[string]string{"": "UNAVAILABLE"}},
		{oci.ErrTooLarge, 413, map[string]string{"": "SIZE_INVALID"}},
		{oci.ErrManifestInvalid, 502, map[string]string{"": "MANIFEST_INVALID"}},
		{context.DeadlineExceeded, 503, map[string]string{"": "UNAVAILABLE"}},
		{&oci.MismatchError{Piece: 3}, 502, map[string]string{"": "UNKNOWN"}},
		{&oci.TooManyRequestsError{RetryAfter: 61 * time.Second}, 429, map[string]string{"": "TOOMANYREQUESTS"}},
		{errors.New("password=secret"), 500, map[string]string{"": "UNKNOWN"}},
	} {
		registry.Fault = func(context.Context) error { return fmt.Errorf("inside: %w", test.err) }
		for kind, path := range paths {
			code := test.codes[kind]
			if code == "" {
				code = test.codes[""]
			}

			got := send(t, server, "GET", path)
			registrytest.WantError(t, kind+", "+test.err.Error(), got, test.status, code)
			if strings.Contains(got.Body, "inside") || strings.Contains(got.Body, "secret") {
				t.Errorf("GET %s: response body leaks internal error details: %s", kind, got.Body)
			}
			if got.Header.Get("Www-Authenticate") != "" {
				t.Errorf("GET %s = %d with challenge %q; want no challenge",
					kind, got.Status, got.Header.Get("Www-Authenticate"))
			}
			wait := got.Header.Get("Retry-After")
			if (wait == "61") != (test.status == 429) || test.status != 429 && wait != "" {
				t.Errorf("GET %s = %d with Retry-After %q; want 61 for status 429 and no header otherwise",
					kind, got.Status, wait)
			}

			head := send(t, server, "HEAD", path)
			if head.Status != test.status || head.Body != "" {
				t.Errorf("HEAD %s = %d %q; want %d and no body", path, head.Status, head.Body, test.status)
			}
		}
	}
}

func TestErrorIdentifiesUnconfiguredUpstream(t *testing.T) {
	var out bytes.Buffer
	handler, err := registryapi.New(registrytest.Config(), registrytest.NewMemory(),
		slog.New(slog.NewTextHandler(&out, nil)), nil)
	if err != nil {
		t.Fatal(err)
	}

	for path, name := range map[string]string{
		"/v2/nowhere.example/org/app/manifests/1":                              "nowhere.example",
		"/v2/org/app/manifests/1?ns=nowhere.example:5000":                      "nowhere.example:5000",
		"/v2/org/app/blobs/" + registrytest.UnknownDigest + "?ns=%22quoted%22": "the requested registry",
		"/v2/a/tags/list?ns=" + strings.Repeat("long", 30):                     "the requested registry",
		"/v2/org/app/manifests/1?ns=%3Cscript%3Enowhere.local":                 "the requested registry",
	} {
		r := httptest.NewRequest("GET", "http://localhost"+path, nil)
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, r)

		var got struct {
			Errors []struct{ Code, Message string }
		}
		if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil || len(got.Errors) != 1 {
			t.Fatalf("GET %s = %d %q (decoding error: %v); want a JSON body with one error", path, w.Code, w.Body, err)
		}
		e := got.Errors[0]
		want := name + " is not configured as an upstream on this node"
		if w.Code != 404 || e.Code != "NAME_UNKNOWN" || e.Message != want {
			t.Errorf("GET %s = %d %+v; want 404, NAME_UNKNOWN and %q", path, w.Code, e, want)
		}
	}

	log := out.String()
	if strings.Count(log, "level=WARN") != 1 || !strings.Contains(log, "upstream is not configured") {
		t.Errorf("log = %q; want exactly one warning about an unconfigured upstream", log)
	}
}

func TestMirrorRejectsPushes(t *testing.T) {
	server := serve(t, registrytest.Config(), registrytest.NewMemory())
	for _, push := range []string{
		"POST /v2/library/app/blobs/uploads/",
		"POST /v2/library/app/blobs/uploads/?mount=" + registrytest.UnknownDigest + "&from=library/other",
		"PATCH /v2/library/app/blobs/uploads/1",
		"PUT /v2/library/app/blobs/uploads/1?digest=" + registrytest.UnknownDigest,
		"PUT /v2/library/app/manifests/1", "DELETE /v2/library/app/manifests/" + registrytest.UnknownDigest,
		"DELETE /v2/library/app/blobs/" + registrytest.UnknownDigest,
		"OPTIONS /v2/", "BREW /v2/coffee",
	} {
		method, path, _ := strings.Cut(push, " ")
		got := send(t, server, method, path)
		registrytest.WantError(t, push, got, http.StatusMethodNotAllowed, "UNSUPPORTED")
		if got.Header.Get("Allow") != "GET, HEAD" {
			t.Errorf("%s: Allow header = %q; want GET, HEAD", push, got.Header.Get("Allow"))
		}
	}
}

func TestValidateReturnsAllErrors(t *testing.T) {
	cfg := registryapi.Default()
	if err := cfg.Validate(); err != nil {
		t.Fatalf("Default().Validate() = %v; want nil", err)
	}

	cfg.StallTimeout = 0
	cfg.MaxConnections = 0
	cfg.Names.Default = ""
	cfg.Listen = []string{"nowhere"}
	cfg.Hosts = []string{"with:port"}
	_, err := registryapi.New(cfg, registrytest.NewMemory(), registrytest.DiscardLogger(), nil)
	if err == nil {
		t.Fatal("New() accepted an invalid configuration; want an error")
	}
	for _, want := range []string{"stall timeout", "connection limit", "default upstream", `"nowhere"`, `"with:port"`} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("New() error = %q; want it to mention %s", err, want)
		}
	}
}
