package upstream_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// StatBlob falls back to GET if the CDN rejects HEAD because the URL is signed only for GET.
func TestStatBlobFallsBackToGetForSignedURL(t *testing.T) {
	cdn := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.Method != http.MethodGet {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		w.Header().Set("Content-Range", "bytes 0-0/12345")
		w.Header().Set("Content-Type", "application/octet-stream")
		w.WriteHeader(http.StatusPartialContent)
		_, _ = w.Write([]byte("x"))
	})
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		http.Redirect(w, q, cdn.URL, http.StatusTemporaryRedirect)
	})

	if size, err := client(t, r.URL, nil).StatBlob(t.Context(), repo, digestOf(nil)); err != nil || size != 12345 {
		t.Errorf("StatBlob() = %d, %v; want 12345, nil", size, err)
	}
}

// The client caches redirects per repository. If a cached target is down, the client requests a new redirect.
func TestRedirectCacheDropsUnreachableCDN(t *testing.T) {
	newCDN := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("data")) })
	oldCDN := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("data")) })
	target := oldCDN.URL
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		http.Redirect(w, q, target, http.StatusTemporaryRedirect)
	})
	c := client(t, r.URL, nil)
	get := func() error { _, err := fetch(t.Context(), c, digestOf([]byte("data")), 0, -1); return err }

	if err := get(); err != nil {
		t.Fatal(err)
	}
	if err := get(); err != nil || len(r.requests()) != 1 || len(oldCDN.requests()) != 2 {
		t.Fatalf("second download returned %v after %d registry and %d CDN requests; want success after 1 and 2",
			err, len(r.requests()), len(oldCDN.requests()))
	}

	if body, err := c.Stream(t.Context(), "library/other", digestOf([]byte("data")), 0, -1); err != nil ||
		len(r.requests()) != 2 {
		t.Fatalf("download from another repository returned %v after %d registry requests; want success after 2",
			err, len(r.requests()))
	} else {
		_ = body.Close()
	}

	oldCDN.Close()
	target = newCDN.URL
	if err := get(); err != nil {
		t.Errorf("download with the cached CDN down returned %v; want success", err)
	}
	if len(r.requests()) != 3 || len(newCDN.requests()) != 1 {
		t.Errorf("registry received %d requests and the new CDN received %d; want 3 and 1",
			len(r.requests()), len(newCDN.requests()))
	}
}

func TestRedirectCacheDisabledByZeroTTL(t *testing.T) {
	cdn := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("data")) })
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		http.Redirect(w, q, cdn.URL, http.StatusTemporaryRedirect)
	})
	c := client(t, r.URL, func(cfg *upstream.Config) { cfg.RedirectTTL = 0 })

	for range 2 {
		if _, err := fetch(t.Context(), c, digestOf([]byte("data")), 0, -1); err != nil {
			t.Fatal(err)
		}
	}
	if n := len(r.requests()); n != 2 {
		t.Errorf("registry received %d requests for 2 downloads; want 2", n)
	}

	body, err := c.Stream(t.Context(), "library/other", digestOf([]byte("data")), 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	_ = body.Close()
}

func TestStreamHandlesUnusualResponses(t *testing.T) {
	data := random(100)
	for name, row := range map[string]struct {
		n      int64
		serve  func(w http.ResponseWriter, off int)
		wantOK bool
	}{
		"missing Content-Length": {-1, func(w http.ResponseWriter, off int) {
			w.(http.Flusher).Flush() // Flushing forces chunked encoding.
			_, _ = w.Write(data)
		}, true},
		"30 bytes per response": {100, func(w http.ResponseWriter, off int) {
			end := min(off+30, 100)
			w.Header().Set("Content-Range", fmt.Sprintf("bytes %d-%d/100", off, end-1))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(data[off:end])
		}, true},
		"range exceeds blob size": {1000, func(w http.ResponseWriter, off int) {
			w.Header().Set("Content-Range", fmt.Sprintf("bytes %d-99/100", off))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(data[off:])
		}, true},
		"blob size changes between responses": {100, func(w http.ResponseWriter, off int) {
			w.Header().Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", off, off+29, 200+off))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(data[off : off+30])
		}, false},
	} {
		r := serve(t, func(w http.ResponseWriter, q *http.Request) {
			off := 0
			_, _ = fmt.Sscanf(q.Header.Get("Range"), "bytes=%d-", &off)
			row.serve(w, off)
		})

		s, err := client(t, r.URL, nil).Stream(t.Context(), repo, digestOf(data), 0, row.n)
		if err != nil {
			t.Errorf("%s: Stream() = %v; want nil", name, err)
			continue
		}

		got, err := io.ReadAll(s)
		_ = s.Close()
		if row.wantOK {
			if err != nil {
				t.Errorf("%s: ReadAll() = %v; want nil", name, err)
			}
			checkBytes(t, name, got, data)
		} else if !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("%s: ReadAll() = %v; want ErrUnavailable", name, err)
		}
	}
}

func TestStreamRejectsTruncatedRange(t *testing.T) {
	for _, sent := range []int{5, 9} {
		r := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Range", "bytes 100-109/200")
			w.WriteHeader(http.StatusPartialContent)
			w.(http.Flusher).Flush() // With chunked encoding, only Content-Range specifies the length.
			_, _ = w.Write(make([]byte, sent))
		})

		got, err := fetch(t.Context(), client(t, r.URL, nil), digestOf(nil), 100, 10)
		if !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("when the server sent %d of 10 bytes, the download returned %d bytes, %v; want ErrUnavailable",
				sent, len(got), err)
		}
	}
}

func TestManifestFollowsRedirect(t *testing.T) {
	region := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.Header.Get("Authorization") != "" {
			t.Error("redirect target received an Authorization header; want none")
		}
		w.Header().Set("Content-Type", oci.MediaTypeOCIManifest)
		_, _ = w.Write([]byte(`{}`))
	})

	var r *registry
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		switch {
		case q.URL.Path == "/token":
			_, _ = w.Write([]byte(`{"token":"t"}`))
		case q.Header.Get("Authorization") == "":
			challengeTo(w, r.URL+"/token")
		default:
			http.Redirect(w, q, region.URL+q.URL.Path, http.StatusTemporaryRedirect)
		}
	})

	_, raw, _, err := client(t, r.URL, nil).Manifest(t.Context(), repo, "1", nil)
	if err != nil || string(raw) != "{}" {
		t.Errorf("Manifest() = %q, %v; want {}, nil", raw, err)
	}
}

func TestTokenRequestUsesChallengeScope(t *testing.T) {
	var scopes []string
	var r *registry
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		switch {
		case q.URL.Path == "/token":
			scope := strings.Join(q.URL.Query()["scope"], "|")
			scopes = append(scopes, scope)
			fmt.Fprintf(w, `{"token":%q}`, "for-"+scope)
		case q.Header.Get("Authorization") != "Bearer for-odd:a:pull|odd:b:pull":
			w.Header().Set("WWW-Authenticate",
				fmt.Sprintf(`Bearer realm=%q,scope="odd:a:pull odd:b:pull"`, r.URL+"/token"))
			w.WriteHeader(http.StatusUnauthorized)
		default:
			_, _ = w.Write([]byte("data"))
		}
	})
	c := client(t, r.URL, nil)

	for range 3 {
		if _, err := fetch(t.Context(), c, digestOf([]byte("data")), 0, -1); err != nil {
			t.Fatal(err)
		}
	}
	if len(scopes) != 1 {
		t.Errorf("client requested tokens for scopes %q; want 1 request with the challenge's scope", scopes)
	}
}
