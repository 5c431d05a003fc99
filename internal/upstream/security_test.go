package upstream_test

import (
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

const password = "correct-horse-battery"

// challengeTo responds with status 401 and a Bearer challenge that points to the token service at realm.
func challengeTo(w http.ResponseWriter, realm string) {
	w.Header().Set("WWW-Authenticate", fmt.Sprintf(`Bearer realm=%q,service="s"`, realm))
	w.WriteHeader(http.StatusUnauthorized)
}

// The client sends credentials to a token service in another domain only if AuthRealm specifies that host (P6).
func TestCredentialsNotSentToUntrustedRealm(t *testing.T) {
	received := ""
	foreign := serve(t, func(w http.ResponseWriter, q *http.Request) {
		received += q.Header.Get("Authorization") + q.URL.RawQuery
		_, _ = w.Write([]byte(`{"token":"t"}`))
	})

	// The client treats localhost and 127.0.0.1 as different hosts.
	realm := strings.Replace(foreign.URL, "127.0.0.1", "localhost", 1)
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.Header.Get("Authorization") == "" {
			challengeTo(w, realm)
			return
		}
		_, _ = w.Write([]byte("data"))
	})

	withUser := func(cfg *upstream.Config) { cfg.Username, cfg.Password = "ann", password }
	_, err := fetch(t.Context(), client(t, r.URL, withUser), digestOf(nil), 0, -1)
	if !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("download with credentials returned %v; want ErrUnauthorized", err)
	}
	if len(foreign.requests()) != 0 {
		t.Errorf("untrusted token service received a request with %q; want no requests", received)
	}

	if _, err := fetch(t.Context(), client(t, r.URL, nil), digestOf([]byte("data")), 0, -1); err != nil {
		t.Errorf("anonymous download returned %v; want success", err)
	}
	if strings.Contains(received, password) || strings.Contains(received, "Basic") {
		t.Errorf("anonymous token request contained %q; want no credentials", received)
	}

	allowed := client(t, r.URL, func(cfg *upstream.Config) {
		withUser(cfg)
		cfg.AuthRealm = "http://localhost/token"
	})
	if _, err := fetch(t.Context(), allowed, digestOf([]byte("data")), 0, -1); err != nil {
		t.Errorf("download with AuthRealm set returned %v; want success", err)
	}
	want := base64.StdEncoding.EncodeToString([]byte("ann:" + password))
	if !strings.Contains(received, "Basic "+want) {
		t.Errorf("token service at AuthRealm received %q; want Basic credentials", received)
	}
}

// An HTTPS registry cannot send the client to a token service or a redirect target that uses plain HTTP.
func TestTLSRequiredForTokensAndRedirects(t *testing.T) {
	tokens := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{"token":"t"}`)) })
	config, ca, err := hub.SelfSigned("127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}

	r := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		challengeTo(w, tokens.URL)
	}))
	r.TLS = config
	r.StartTLS()
	defer r.Close()

	file := filepath.Join(t.TempDir(), "ca.pem")
	if err := os.WriteFile(file, ca, 0o600); err != nil {
		t.Fatal(err)
	}
	c := client(t, r.URL, func(cfg *upstream.Config) { cfg.CAFile = file })

	if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("download with a plain HTTP token service returned %v; want ErrUnauthorized", err)
	}

	r.Config.Handler = http.RedirectHandler(tokens.URL, http.StatusTemporaryRedirect)
	_, _ = fetch(t.Context(), c, digestOf(nil), 0, -1) // Make the client discard the cached token service URL.
	if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("download with a redirect to plain HTTP returned %v; want ErrUnavailable", err)
	}
	if got := tokens.requests(); len(got) != 0 {
		t.Errorf("plain HTTP server received requests %v; want none", got)
	}

	withoutCA := client(t, r.URL, nil)
	if err := withoutCA.Ping(t.Context()); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("Ping without the CA = %v; want ErrUnavailable", err)
	}
	if n := withoutCA.Stats().Retries; n != 0 {
		t.Errorf("Stats().Retries = %d for an untrusted certificate; want 0", n)
	}
}

func TestRedirectToOtherOriginOmitsToken(t *testing.T) {
	var mu sync.Mutex
	seen := map[string]string{}
	record := func(server string, q *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		seen[server] += q.Header.Get("Authorization") + q.Header.Get("Cookie") + q.Header.Get("Referer")
	}

	cdn := serve(t, func(w http.ResponseWriter, q *http.Request) { record("cdn", q); _, _ = w.Write([]byte("data")) })
	var r *registry
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		switch {
		case q.URL.Path == "/token":
			_, _ = w.Write([]byte(`{"access_token":"sesame"}`))
		case q.Header.Get("Authorization") != "Bearer sesame":
			challengeTo(w, r.URL+"/token")
		case strings.HasPrefix(q.URL.Path, "/v2/"):
			http.Redirect(w, q, "/here", http.StatusFound)
		default: // A redirect within the registry's origin keeps the token.
			record("registry", q)
			http.Redirect(w, q, cdn.URL+"/x?signature=secret", http.StatusTemporaryRedirect)
		}
	})
	c := client(t, r.URL, func(cfg *upstream.Config) { cfg.Username, cfg.Password = "ann", password })

	got, err := fetch(t.Context(), c, digestOf([]byte("data")), 0, -1)
	if err != nil || string(got) != "data" {
		t.Errorf(`redirected download returned %q, %v; want "data" and no error`, got, err)
	}
	if seen["cdn"] != "" || seen["registry"] != "Bearer sesame" {
		t.Errorf("headers received by each server = %q; want only the registry to receive the token", seen)
	}
}

func TestRedirectLoopOrInvalidTargetFails(t *testing.T) {
	for location, wantRequests := range map[string]int{
		"/v2/loop":                 6, // The client sends the initial request and follows 5 redirects.
		"ftp://127.0.0.1/x":        1,
		"":                         1,
		"http://user:secret@HOST/": 1, // HOST is replaced with the registry's address.
		"http://%zz/":              1,
	} {
		r := serve(t, func(w http.ResponseWriter, q *http.Request) {
			w.Header()["Location"] = []string{strings.ReplaceAll(location, "HOST", q.Host)}
			w.WriteHeader(http.StatusTemporaryRedirect)
		})
		c := client(t, r.URL, nil)

		_, err := fetch(t.Context(), c, digestOf(nil), 0, -1)
		if !errors.Is(err, oci.ErrUnavailable) || strings.Contains(err.Error(), "secret") {
			t.Errorf("download with a redirect to %q returned %v; want ErrUnavailable without the password",
				location, err)
		}
		if n := len(r.requests()); n != wantRequests {
			t.Errorf("download with a redirect to %q sent %d requests; want %d", location, n, wantRequests)
		}
	}
}

func TestTokenRequestFailsOnInvalidResponseOrURL(t *testing.T) {
	for name, response := range map[string]string{
		"not JSON":            `<html>`,
		"truncated JSON":      `{"token":"abc`,
		"missing token":       `{"expires_in":300}`,
		"line break in token": `{"token":"a\r\nX-Evil: 1"}`,
		"oversized response":  `{"token":"` + strings.Repeat("x", 1<<20) + `"}`,
		"oversized token":     `{"token":"` + strings.Repeat("x", 100<<10) + `"}`,
		"JSON array":          `["token"]`,
	} {
		var r *registry
		r = serve(t, func(w http.ResponseWriter, q *http.Request) {
			if q.URL.Path == "/token" {
				_, _ = w.Write([]byte(response))
				return
			}
			challengeTo(w, r.URL+"/token")
		})

		_, err := fetch(t.Context(), client(t, r.URL, nil), digestOf(nil), 0, -1)
		if !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("download with an invalid token response (%s) returned %v; want ErrUnavailable", name, err)
		}
	}

	for _, realm := range []string{"", "/token", "ftp://127.0.0.1/", "http://%zz", "http://u:p@127.0.0.1/token"} {
		r := serve(t, func(w http.ResponseWriter, _ *http.Request) { challengeTo(w, realm) })
		_, err := fetch(t.Context(), client(t, r.URL, nil), digestOf(nil), 0, -1)
		if !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("download with token service URL %q returned %v; want ErrUnavailable", realm, err)
		}
	}
}

func TestTokenRenewalStopsAfterRepeated401(t *testing.T) {
	var r *registry
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.URL.Path == "/token" {
			_, _ = w.Write([]byte(`{"token":"t","expires_in":300}`))
			return
		}
		challengeTo(w, r.URL+"/token")
	})
	c := client(t, r.URL, nil)

	for range 2 {
		if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("download from a registry that rejects every token returned %v; want ErrUnauthorized", err)
		}
	}
	if n := len(r.requests()); n > 8 {
		t.Errorf("2 downloads sent %d requests; want at most 8", n)
	}

	noChallenge := serve(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusUnauthorized) })
	_, err := fetch(t.Context(), client(t, noChallenge.URL, nil), digestOf(nil), 0, -1)
	if !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("download after a 401 without a challenge returned %v; want ErrUnauthorized", err)
	}
}

func TestCredentialsSentAfterBasicChallenge(t *testing.T) {
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if user, pass, ok := q.BasicAuth(); !ok || user != "ann" || pass != password {
			w.Header().Set("WWW-Authenticate", `Basic realm="x"`)
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		_, _ = w.Write([]byte("data"))
	})

	c := client(t, r.URL, func(cfg *upstream.Config) { cfg.Username, cfg.Password = "ann", password })
	for range 2 {
		if got, err := fetch(t.Context(), c, digestOf([]byte("data")), 0, -1); err != nil || string(got) != "data" {
			t.Errorf(`download with Basic authentication returned %q, %v; want "data" and no error`, got, err)
		}
	}
	if n := len(r.requests()); n != 3 {
		t.Errorf("2 downloads sent %d requests; want 3, including the initial challenge", n)
	}

	wrong := client(t, r.URL, func(cfg *upstream.Config) { cfg.Username, cfg.Password = "ann", "x" })
	for range 2 {
		if _, err := fetch(t.Context(), wrong, digestOf(nil), 0, -1); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("download with a wrong password returned %v; want ErrUnauthorized", err)
		}
	}
	if n := len(r.requests()); n != 6 {
		t.Errorf("registry received %d requests in total; want 6, with no retries for the wrong password", n)
	}

	if _, err := fetch(t.Context(), client(t, r.URL, nil), digestOf(nil), 0, -1); !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("download without a password returned %v; want ErrUnauthorized", err)
	}
}

// The password never appears in errors, logs or a formatted configuration (P6).
func TestCredentialsAbsentFromErrorsAndLogs(t *testing.T) {
	// The upstream echoes the credentials in its headers, tokens and error responses.
	var r *registry
	step := 0
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		step++
		echo := q.Header.Get("Authorization") + " " + password
		w.Header().Set("X-Echo", echo)

		switch {
		case q.Header.Get("Authorization") == "" && q.URL.Path != "/token":
			challengeTo(w, r.URL+"/token")
		case q.URL.Path == "/token" && step%2 == 0:
			_, _ = w.Write([]byte(`{"token":"` + password + `"}`))
		default:
			w.WriteHeader([]int{500, 404, 403, 400, 418, 503}[step%6])
			fmt.Fprintf(w, `{"errors":[{"code":%q,"message":%q}]}`, echo, echo)
		}
	})

	log := &logBuffer{}
	cfg := upstream.Default()
	cfg.URL = r.URL
	cfg.Username = "ann"
	cfg.Password = password
	cfg.RetryWait = time.Millisecond
	c, err := upstream.New(cfg, slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug})))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	var text strings.Builder
	for range 12 {
		_, err := fetch(t.Context(), c, digestOf(nil), 0, -1)
		_, _, _, err2 := c.Manifest(t.Context(), repo, "1", nil)
		fmt.Fprintln(&text, err, err2)
	}

	fmt.Fprintf(&text, "%v %+v %#v", cfg, cfg, cfg.Password)
	slog.New(slog.NewTextHandler(log, nil)).Info("config", "password", cfg.Password, "all", cfg)
	bad := cfg
	bad.URL = "http://ann:" + password + "@host:x/"
	bad.Proxy = "gopher://ann:" + password + "@proxy"
	fmt.Fprintln(&text, bad.Validate())

	all := text.String() + log.String()
	encoded := base64.StdEncoding.EncodeToString([]byte("ann:" + password))
	if strings.Contains(all, password) || strings.Contains(all, encoded) {
		t.Errorf("output contains the password; want it redacted:\n%s", all)
	}
	if !strings.Contains(log.String(), "retrying") {
		t.Errorf("log contains no retry message; want at least one:\n%s", log)
	}
}

func TestStatusCodesMapToDocumentedErrors(t *testing.T) {
	status := 0
	headers := http.Header{}
	body := ""
	var requests atomic.Int64
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.URL.Path == "/v2/" { // Health probes are not counted.
			return
		}
		requests.Add(1)
		maps.Copy(w.Header(), headers)
		w.WriteHeader(status)
		_, _ = w.Write([]byte(body))
	})
	c := client(t, r.URL, nil)

	for _, row := range []struct {
		status   int
		body     string
		want     error
		requests int
	}{
		{404, "", oci.ErrNotFound, 1},
		{404, `{"errors":[{"code":"BLOB_UNKNOWN"}]}`, oci.ErrNotFound, 1},
		{404, `{"errors":[{"code":"NAME_UNKNOWN"}]}`, oci.ErrNameUnknown, 1},
		{404, "<html>not found", oci.ErrNotFound, 1},
		{403, "", oci.ErrDenied, 1},
		{405, "", oci.ErrUnsupported, 1},
		{416, "", upstream.ErrNoRange, 1},
		{501, "", oci.ErrUpstreamFailed, 1},
		{204, "", oci.ErrUnavailable, 1},
		{500, "", oci.ErrUnavailable, 4},
		{502, "", oci.ErrUnavailable, 4},
		{504, "", oci.ErrUnavailable, 4},
	} {
		status = row.status
		body = row.body
		before := int(requests.Load())

		if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); !errors.Is(err, row.want) {
			t.Errorf("download with status %d and body %q returned %v; want %v", row.status, row.body, err, row.want)
		}
		if n := int(requests.Load()) - before; n != row.requests {
			t.Errorf("download with status %d sent %d requests; want %d", row.status, n, row.requests)
		}
	}

	status = 503
	body = ""
	headers = http.Header{"Retry-After": {"30"}}
	before := int(requests.Load())
	began := time.Now()
	_, err := fetch(t.Context(), c, digestOf(nil), 0, -1)
	if !errors.Is(err, oci.ErrUnavailable) || int(requests.Load()) != before+1 {
		t.Errorf("download with a 30s Retry-After returned %v after %d requests; want ErrUnavailable without retries",
			err, int(requests.Load())-before)
	}
	if took := time.Since(began); took >= 30*time.Second {
		t.Errorf("download with status 503 and Retry-After 30 took %v; want less than 30s", took)
	}
}

func TestStreamValidatesRangeAndEncoding(t *testing.T) {
	headers := http.Header{}
	r := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		maps.Copy(w.Header(), headers)
		w.WriteHeader(http.StatusPartialContent)
		_, _ = w.Write(make([]byte, 10))
	})
	c := client(t, r.URL, nil)

	for _, row := range []struct {
		off, n       int64
		contentRange string
		wantOK       bool
	}{
		{100, 10, "bytes 100-109/200", true},
		{100, 10, "bytes 100-109/*", true},
		{100, -1, "bytes 100-109/110", true},
		{100, 20, "bytes 100-109/200", true}, // The server may return only a prefix of the requested range.
		{100, 10, "bytes 99-108/200", false},
		{100, 10, "bytes 100-110/200", false},
		{100, 5, "bytes 100-109/200", false},
		{0, -1, "bytes 0-9/10", false},
		{100, 10, "bytes */200", false},
		{100, 10, "", false},
	} {
		headers = http.Header{"Content-Range": {row.contentRange}}
		got, err := fetch(t.Context(), c, digestOf(nil), row.off, row.n)
		if accepted := len(got) == 10; accepted != row.wantOK {
			t.Errorf("reading %d bytes at offset %d with Content-Range %q returned %d bytes, %v; want accepted = %v",
				row.n, row.off, row.contentRange, len(got), err, row.wantOK)
		}
		if !row.wantOK && !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("reading %d bytes at offset %d with Content-Range %q returned %v; want ErrUnavailable",
				row.n, row.off, row.contentRange, err)
		}
	}

	for _, bad := range [][2]int64{{-1, 1}, {0, 0}, {1 << 62, 1 << 62}} {
		_, err := c.Stream(t.Context(), repo, digestOf(nil), bad[0], bad[1])
		if err == nil || !strings.Contains(err.Error(), "invalid range") {
			t.Errorf("Stream(offset %d, length %d) = %v; want an invalid range error", bad[0], bad[1], err)
		}
	}

	headers = http.Header{"Content-Encoding": {"gzip"}, "Content-Range": {"bytes 100-109/200"}}
	if _, err := fetch(t.Context(), c, digestOf(nil), 100, 10); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("download with a gzip-encoded response returned %v; want ErrUnavailable", err)
	}

	for _, label := range []string{"aws-chunked", "x-gzip", "binary"} {
		headers.Set("Content-Encoding", label)
		if _, err := fetch(t.Context(), c, digestOf(nil), 100, 10); err != nil {
			t.Errorf("download with the encoding %s returned %v; want nil", label, err)
		}
	}
}

func TestValidateReportsAllErrors(t *testing.T) {
	cfg := upstream.Config{Name: "", Password: "x", URL: "ftp://x", Proxy: "x", BytesPerSecond: -1}
	err := cfg.Validate()
	for _, key := range []string{
		"name", "username", "proxy", "max_concurrent", "bytes_per_second", "stall_timeout",
	} {
		if err == nil || !strings.Contains(err.Error(), key+":") {
			t.Errorf("Validate() = %v; want an error for the %s setting", err, key)
		}
	}

	for _, url := range []string{"ftp://x", "registry", "https://u:p@x", "https://x?y", "https://x#y", "http://%"} {
		cfg := upstream.Default()
		cfg.URL = url
		if err := cfg.Validate(); err == nil || !strings.Contains(err.Error(), "url:") {
			t.Errorf("Validate() with URL %q = %v; want an error for the url setting", url, err)
		}
	}

	if err := upstream.Default().Validate(); err != nil {
		t.Errorf("Default().Validate() = %v; want nil", err)
	}

	cfg = upstream.Default()
	cfg.CAFile = filepath.Join(t.TempDir(), "none")
	if _, err := upstream.New(cfg, slog.New(slog.DiscardHandler)); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("New() with a missing CA file = %v; want os.ErrNotExist", err)
	}

	cfg.CAFile = filepath.Join(t.TempDir(), "empty")
	if err := os.WriteFile(cfg.CAFile, []byte("no certificate"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err = upstream.New(cfg, slog.New(slog.DiscardHandler))
	if err == nil || !strings.Contains(err.Error(), "no PEM certificate") {
		t.Errorf(`New() with an invalid CA file = %v; want a "no PEM certificate" error`, err)
	}
}
