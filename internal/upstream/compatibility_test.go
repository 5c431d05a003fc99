package upstream_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
)

func TestWebPageRejectedUnlessDigestMatches(t *testing.T) {
	for _, page := range []struct{ kind, text string }{
		{"text/html", "<html>Log in</html>"},
		{"text/html", `<meta http-equiv="refresh" content="0; url=/login">`},
		{"application/xhtml+xml", `<?xml version="1.0"?><html/>`},
		{"application/json", `{"error":"please log in"}`},
		{"text/plain", "Blocked by policy"},
	} {
		r := serve(t, func(w http.ResponseWriter, q *http.Request) {
			w.Header().Set("Content-Type", page.kind)
			http.ServeContent(w, q, "", time.Time{}, strings.NewReader(page.text)) // ServeContent supports ranges.
		})
		c := client(t, r.URL, nil)
		other := digestOf([]byte("other"))
		own := digestOf([]byte(page.text))

		if size, err := c.StatBlob(t.Context(), repo, other); !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("StatBlob() with web page %q = %d, %v; want ErrUnavailable", page.text, size, err)
		}
		if _, err := fetch(t.Context(), c, other, 0, -1); !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("download that received web page %q returned %v; want ErrUnavailable", page.text, err)
		}
		if got, err := fetch(t.Context(), c, own, 0, -1); err != nil || string(got) != page.text {
			t.Errorf("download of a blob whose real content is %q returned %q, %v; want the same content",
				page.text, got, err)
		}
		if raw, _, err := c.Referrers(t.Context(), repo, other, ""); !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("Referrers() with web page %q = %q, %v; want ErrUnavailable", page.text, raw, err)
		}
	}
}

func TestStatBlobIgnoresZeroLengthFromHead(t *testing.T) {
	for _, data := range [][]byte{random(100), nil} {
		r := serve(t, func(w http.ResponseWriter, q *http.Request) {
			if q.Method == http.MethodHead {
				w.Header().Set("Content-Length", "0")
				return
			}
			_, _ = w.Write(data)
		})

		size, err := client(t, r.URL, nil).StatBlob(t.Context(), repo, digestOf(data))
		if err != nil || size != int64(len(data)) {
			t.Errorf("StatBlob = %d, %v; want %d", size, err, len(data))
		}
	}
}

func TestRedirectTo404ReturnsErrNotFound(t *testing.T) {
	backend := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.URL.Path != "/v2/"+repo+"/tags/list" {
			w.WriteHeader(http.StatusNotFound)
		}
	})
	front := serve(t, func(w http.ResponseWriter, q *http.Request) {
		http.Redirect(w, q, backend.URL+q.URL.Path, http.StatusTemporaryRedirect)
	})
	c := client(t, front.URL, nil)
	d := digestOf([]byte("missing"))

	if _, _, err := c.Resolve(t.Context(), repo, "nosuch", nil); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Resolve = %v; want ErrNotFound", err)
	}
	if _, err := c.StatBlob(t.Context(), repo, d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("StatBlob = %v; want ErrNotFound", err)
	}
	if raw, _, err := c.Referrers(t.Context(), repo, d, ""); err != nil || len(entries(t, raw)) != 0 {
		t.Errorf("Referrers() = %s, %v; want an empty index", raw, err)
	}
}

func TestReferrersFailsForHiddenRepository(t *testing.T) {
	c := client(t, serve(t, http.NotFound).URL, nil)
	if raw, _, err := c.Referrers(t.Context(), repo, digestOf(nil), ""); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Referrers = %s, %v; want ErrNotFound", raw, err)
	}
}

func TestReferrersEmptyForMissingSubject(t *testing.T) {
	h := startHub(t, hub.Config{NoReferrersAPI: true})
	putManifest(t, h, repo, "1")

	raw, _, err := client(t, h.URL(), nil).Referrers(t.Context(), repo, digestOf(nil), "")
	if err != nil || len(entries(t, raw)) != 0 {
		t.Errorf("Referrers() = %s, %v; want an empty index", raw, err)
	}
}

func TestTagsUsesLargePagesIfUpstreamPaginatesByCursor(t *testing.T) {
	var all []string
	for i := range 2000 {
		all = append(all, strconv.Itoa(i))
	}

	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		from, _ := strconv.Atoi(q.FormValue("cursor"))
		n, _ := strconv.Atoi(cmp.Or(q.FormValue("n"), "100"))
		to := min(from+n, len(all))
		if to < len(all) {
			w.Header().Set("Link", fmt.Sprintf(`<?n=%d&cursor=%d>; rel="next"`, n, to))
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"name": repo, "tags": all[from:to]})
	})

	raw, _, err := client(t, r.URL, nil).Tags(t.Context(), repo, 1, "")
	var got struct{ Tags []string }
	if err != nil || json.Unmarshal(raw, &got) != nil || !slices.Equal(got.Tags, all) || len(r.requests()) > 21 {
		t.Errorf("Tags() with page size 1 returned %d tags, %v after %d requests; want %d tags in at most 21 requests",
			len(got.Tags), err, len(r.requests()), len(all))
	}
}
