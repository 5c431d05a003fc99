package upstream_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
)

// A manifest must match the requested digest or, if it was requested by tag, the Docker-Content-Digest header (P2).
func TestManifestVerifiesDigest(t *testing.T) {
	raw := []byte(`{"schemaVersion":2}`)
	announced := ""
	r := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", oci.MediaTypeOCIManifest+"; charset=utf-8")
		if announced != "" {
			w.Header().Set("Docker-Content-Digest", announced)
		}
		_, _ = w.Write(raw)
	})
	c := client(t, r.URL, nil)
	other := digestOf([]byte("other"))

	for _, row := range []struct {
		ref, announced string
		wantOK         bool
	}{
		{"latest", "", true},
		{"latest", digestOf(raw).String(), true},
		{"latest", oci.FromBytes(oci.SHA512, raw).String(), true},
		{"latest", "md5:abc", true}, // An unsupported digest is ignored.
		{"latest", other.String(), false},
		{digestOf(raw).String(), "", true},
		{digestOf(raw).String(), other.String(), true}, // The requested digest takes precedence over the header.
		{other.String(), other.String(), false},
		{oci.FromBytes(oci.SHA512, raw).String(), "", true},
	} {
		announced = row.announced
		mediaType, got, d, err := c.Manifest(t.Context(), repo, row.ref, nil)
		if !row.wantOK {
			if bad, ok := errors.AsType[*oci.MismatchError](err); !ok || bad.Digest != other {
				t.Errorf("Manifest(%s) with digest header %q = %v; want a MismatchError for %s",
					row.ref, row.announced, err, other)
			}
			continue
		}

		if err != nil || mediaType != oci.MediaTypeOCIManifest || oci.FromBytes(d.Algorithm(), raw) != d {
			t.Errorf("Manifest(%s) with digest header %q = %s, %s, %v; want an OCI manifest with a matching digest",
				row.ref, row.announced, mediaType, d, err)
		}
		checkBytes(t, "manifest", got, raw)
	}

	for ref, want := range map[string]error{
		"sha256:abc": oci.ErrDigestInvalid,
		"a/b":        oci.ErrTagInvalid,
		"":           oci.ErrTagInvalid,
	} {
		if _, _, _, err := c.Manifest(t.Context(), repo, ref, nil); !errors.Is(err, want) {
			t.Errorf("Manifest(%q) = %v; want %v", ref, err, want)
		}
	}
}

// minimalManifest is the shortest document that the client accepts as a manifest.
const minimalManifest = `{"layers":[]}`

func TestManifestAndTagsRejectWebPages(t *testing.T) {
	kind, body := "", ""
	r := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", kind)
		_, _ = w.Write([]byte(body))
	})
	c := client(t, r.URL, nil)

	for _, row := range [][2]string{
		{"text/html", "<html>Log in</html>"},
		{oci.MediaTypeOCIManifest, "<html>Log in</html>"},
		{"application/json", `{"error":"please log in"}`},
		{"application/problem+json", `{"title":"please log in"}`},
		{"application/json", `"layers"`},
		{oci.MediaTypeOCIIndex, `[]`},
		{"", ""},
	} {
		kind = row[0]
		body = row[1]

		for _, ref := range []string{"latest", digestOf([]byte("other")).String()} {
			if _, _, _, err := c.Manifest(t.Context(), repo, ref, nil); !errors.Is(err, oci.ErrUnavailable) {
				t.Errorf("Manifest(%s) with body %q and Content-Type %q = %v; want ErrUnavailable", ref, body, kind, err)
			}
			if _, _, err := c.Resolve(t.Context(), repo, ref, nil); !errors.Is(err, oci.ErrUnavailable) {
				t.Errorf("Resolve(%s) with body %q and Content-Type %q = %v; want ErrUnavailable", ref, body, kind, err)
			}
		}

		if raw, _, err := c.Tags(t.Context(), repo, 0, ""); !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("Tags() with body %q = %q, %v; want ErrUnavailable", body, raw, err)
		}
	}
}

func TestManifestRejectsOversizedResponse(t *testing.T) {
	for name, length := range map[string]string{
		"with Content-Length":    fmt.Sprint(oci.MaxManifestBytes + 1),
		"without Content-Length": "",
	} {
		r := serve(t, func(w http.ResponseWriter, q *http.Request) {
			if length != "" {
				w.Header().Set("Content-Length", length)
			}
			block := make([]byte, 64<<10)
			for range oci.MaxManifestBytes/len(block) + 1 {
				if _, err := w.Write(block); err != nil {
					return
				}
			}
		})
		c := client(t, r.URL, nil)

		if _, _, _, err := c.Manifest(t.Context(), repo, "latest", nil); !errors.Is(err, oci.ErrTooLarge) {
			t.Errorf("%s: Manifest = %v; want ErrTooLarge", name, err)
		}
	}
}

func TestManifestRejectsSchema1(t *testing.T) {
	kind := oci.MediaTypeDockerSigned1
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		raw := []byte(`{"schemaVersion":1}`)
		w.Header().Set("Content-Type", kind)
		w.Header().Set("Docker-Content-Digest", digestOf(raw).String())
		_, _ = w.Write(raw)
	})
	c := client(t, r.URL, nil)

	for _, kind = range []string{oci.MediaTypeDockerSigned1, oci.MediaTypeDockerSchema1, "application/json", ""} {
		if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrUnsupported) {
			t.Errorf("Manifest() with Content-Type %q = %v; want ErrUnsupported", kind, err)
		}
		if _, _, err := c.Resolve(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrUnsupported) {
			t.Errorf("Resolve() with Content-Type %q = %v; want ErrUnsupported", kind, err)
		}
	}
}

func TestResolveInfersMediaTypeFromBody(t *testing.T) {
	raw := ""
	r := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		_, _ = w.Write([]byte(raw))
	})
	c := client(t, r.URL, nil)

	for text, want := range map[string]string{
		`{"mediaType":"application/vnd.oci.image.index.v1+json"}`: oci.MediaTypeOCIIndex,
		`{"schemaVersion":2,"manifests":[]}`:                      oci.MediaTypeOCIIndex,
		`{"schemaVersion":2,"config":{},"layers":[]}`:             oci.MediaTypeOCIManifest,
	} {
		raw = text
		desc, got, err := c.Resolve(t.Context(), repo, "1", nil)
		if err != nil || desc.MediaType != want || desc.Digest != digestOf([]byte(text)) || string(got) != text {
			t.Errorf("Resolve() with body %s = %+v, %v; want that manifest with media type %s", text, desc, err, want)
		}
	}
}

// The Accept header lists the caller's media types, or all manifest types by default.
func TestManifestSetsAcceptHeader(t *testing.T) {
	var accept []string
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		accept = append(accept, strings.Join(q.Header["Accept"], "|"))
		if q.Header.Get("Accept-Encoding") != "identity" || q.Header.Get("User-Agent") != oci.UserAgent {
			t.Errorf("request headers = %v; want Accept-Encoding: identity and User-Agent: %s", q.Header, oci.UserAgent)
		}
		_, _ = w.Write([]byte(minimalManifest))
	})
	c := client(t, r.URL, nil)

	for _, types := range [][]string{nil, {"a/b", "c/d"}} {
		if _, _, _, err := c.Manifest(t.Context(), repo, "1", types); err != nil {
			t.Fatal(err)
		}
	}

	want := strings.Join(oci.ManifestTypes(), ", ")
	if len(accept) != 2 || accept[0] != want || accept[1] != "a/b, c/d" {
		t.Errorf(`Accept headers = %q; want [%q "a/b, c/d"]`, accept, want)
	}
}

func TestReferrersUsesAPIOrFallbackTag(t *testing.T) {
	for _, api := range []bool{true, false} {
		h := startHub(t, hub.Config{NoReferrersAPI: !api})
		subject, raw := putManifest(t, h, repo, "1")
		c := client(t, h.URL(), nil)

		got, filtered, err := c.Referrers(t.Context(), repo, subject, "")
		if err != nil || len(entries(t, got)) != 0 || filtered {
			t.Errorf("referrers API enabled = %v: Referrers() before any push = %s, %v, %v; want an empty index",
				api, got, filtered, err)
		}

		if api {
			referrer := fmt.Appendf(nil,
				`{"schemaVersion":2,"mediaType":%q,"artifactType":"application/x.sbom","config":{"mediaType":"application/vnd.oci.empty.v1+json","digest":"sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a","size":2},"layers":[],"subject":{"mediaType":%q,"digest":%q,"size":%d}}`,
				oci.MediaTypeOCIManifest, oci.MediaTypeOCIManifest, subject, len(raw))
			_, err := h.PutManifest(repo, digestOf(referrer).String(), oci.MediaTypeOCIManifest, referrer)
			if err != nil {
				t.Fatal(err)
			}
		} else {
			index := fmt.Appendf(nil,
				`{"schemaVersion":2,"mediaType":%q,"manifests":[{"mediaType":%q,"digest":%q,"size":%d}]}`,
				oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest, subject, len(raw))
			if _, err := h.PutManifest(repo, "sha256-"+subject.Hex(), oci.MediaTypeOCIIndex, index); err != nil {
				t.Fatal(err)
			}
		}

		got, _, err = c.Referrers(t.Context(), repo, subject, "")
		if err != nil || len(entries(t, got)) != 1 {
			t.Errorf("referrers API enabled = %v: Referrers() after one push = %s, %v; want 1 entry", api, got, err)
		}
	}
}

func TestReferrersMergesPages(t *testing.T) {
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		page := q.URL.Query().Get("page")
		w.Header().Set("Content-Type", oci.MediaTypeOCIIndex)
		w.Header().Set("OCI-Filters-Applied", "artifactType")
		if page != "2" {
			w.Header().Set("Link", fmt.Sprintf(`<%s?artifactType=a&page=2>; rel="next"`, q.URL.Path))
		}
		fmt.Fprintf(w, `{"schemaVersion":2,"manifests":[{"digest":"page%s","extra":{"kept":true}}]}`, page)
	})
	c := client(t, r.URL, nil)

	got, filtered, err := c.Referrers(t.Context(), repo, digestOf(nil), "a")
	all := entries(t, got)
	if err != nil || !filtered || len(all) != 2 || string(all[0]) != `{"digest":"page","extra":{"kept":true}}` ||
		string(all[1]) != `{"digest":"page2","extra":{"kept":true}}` {
		t.Errorf("Referrers = %s, %v, %v; want both pages, filtered", got, filtered, err)
	}

	endless := serve(t, func(w http.ResponseWriter, q *http.Request) {
		w.Header().Set("Content-Type", oci.MediaTypeOCIIndex)
		w.Header().Set("Link", `</x?again=1>; rel="next"`)
		_, _ = w.Write([]byte(`{"manifests":[]}`))
	})
	_, _, err = client(t, endless.URL, nil).Referrers(t.Context(), repo, digestOf(nil), "")
	if !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("Referrers() with endless pagination = %v; want ErrTooLarge", err)
	}

	html := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if strings.Contains(q.URL.Path, "/manifests/") {
			w.WriteHeader(http.StatusNotFound)
		}
		w.Header().Set("Content-Type", "text/html")
		_, _ = w.Write([]byte(`<html>welcome`))
	})
	got, _, err = client(t, html.URL, nil).Referrers(t.Context(), repo, digestOf(nil), "")
	if err != nil || len(entries(t, got)) != 0 {
		t.Errorf("Referrers() with an HTML response = %s, %v; want an empty index", got, err)
	}
}

func entries(t *testing.T, raw []byte) []json.RawMessage {
	t.Helper()
	var index struct{ Manifests []json.RawMessage }
	if err := json.Unmarshal(raw, &index); err != nil {
		t.Errorf("parsing index %q: %v", raw, err)
	}
	return index.Manifests
}
