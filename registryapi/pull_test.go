package registryapi_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestBaseEndpointReportsAPIVersion(t *testing.T) {
	server := serve(t, registrytest.Config(), registrytest.NewMemory())
	for _, path := range []string{"/v2/", "/v2"} {
		got := send(t, server, "GET", path)
		if got.Status != 200 ||
			got.Header.Get("Docker-Distribution-Api-Version") != "registry/2.0" || got.Body != "{}" {
			t.Errorf("GET %s = %d, API version %q, body %q; want 200, registry/2.0, {}", path, got.Status,
				got.Header.Get("Docker-Distribution-Api-Version"), got.Body)
		}
	}

	if got := send(t, server, "HEAD", "/v2/"); got.Status != 200 || got.Body != "" {
		t.Errorf("HEAD /v2/ = %d %q; want 200 and no body", got.Status, got.Body)
	}
}

func TestManifestIsServedUnchanged(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	raw := string(registry.Manifests[img.Repo]["1"].Raw)

	for _, ref := range []string{"1", img.Index.Digest.String()} {
		for _, method := range []string{"GET", "HEAD"} {
			got := send(t, server, method, "/v2/library/app/manifests/"+ref, "Accept-Encoding", "gzip")
			want := raw
			if method == "HEAD" {
				want = ""
			}
			if got.Status != 200 || got.Body != want || got.Length != img.Index.Size {
				t.Errorf("%s manifest %s = %d, Content-Length %d, body %q; want 200, Content-Length %d, body %q",
					method, ref, got.Status, got.Length, got.Body, img.Index.Size, want)
			}

			for name, want := range map[string]string{
				"Content-Type":          oci.MediaTypeDockerList,
				"Docker-Content-Digest": img.Index.Digest.String(),
				"Etag":                  `"` + img.Index.Digest.String() + `"`,
				"OCI-Namespace":         "docker.io",
				"Content-Encoding":      "",
				"Warning":               "",
			} {
				if got.Header.Get(name) != want {
					t.Errorf("%s manifest %s: header %s = %q; want %q", method, ref, name, got.Header.Get(name), want)
				}
			}
		}
	}
}

func TestProxiesMayNotCacheResponses(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	for _, path := range []string{
		"manifests/1", "manifests/missing", "manifests/" + img.Index.Digest.String(), "tags/list",
		"blobs/" + img.Layers[0].Digest.String(), "blobs/" + registrytest.UnknownDigest,
	} {
		if got := send(t, server, "GET", "/v2/library/app/"+path).Header.Get("Cache-Control"); got != "no-store" {
			t.Errorf("GET %s: Cache-Control = %q; want no-store", path, got)
		}
	}
}

func TestManifestIsNotConvertedToAcceptedType(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	for _, test := range []struct{ lines, want []string }{
		{nil, nil},
		{[]string{"*/*"}, []string{"*/*"}},
		{[]string{"application/json"}, []string{"application/json"}},
		{[]string{oci.MediaTypeOCIManifest}, []string{oci.MediaTypeOCIManifest}},
		{
			[]string{"Application/JSON;q=0.5 , a/b; q=0, c/d;x=1;q=0.000", " e/f ,,"},
			[]string{"application/json", "e/f"},
		},
		{[]string{"a/b;q=0"}, nil},
	} {
		var header []string
		for _, line := range test.lines {
			header = append(header, "Accept", line)
		}

		got := send(t, server, "GET", "/v2/library/app/manifests/1", header...)
		if got.Status != 200 || got.Header.Get("Content-Type") != img.Index.MediaType {
			t.Errorf("GET with Accept %q = %d %s; want 200 %s",
				test.lines, got.Status, got.Header.Get("Content-Type"), img.Index.MediaType)
		}
		if !slices.Equal(registry.Accepted, test.want) {
			t.Errorf("Accept %q was parsed as %q; want %q", test.lines, registry.Accepted, test.want)
		}
	}
}

func TestManifestSchema1Returns404(t *testing.T) {
	registry := registrytest.NewMemory()
	repo := oci.Repository{Upstream: "docker.io", Path: "library/old"}
	registry.AddManifest(repo, "1", oci.MediaTypeDockerSigned1, map[string]any{"schemaVersion": 1})
	server := serve(t, registrytest.Config(), registry)
	registrytest.WantError(t, "schema 1", send(t, server, "GET", "/v2/library/old/manifests/1"), 404, "UNSUPPORTED")
}

// A stale manifest is served with a Warning header (P7).
func TestManifestHasWarningHeaderWhenStale(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	registry.Tweak = func(m mirror.Manifest) (mirror.Manifest, bool) {
		m.Stale = true
		return m, true
	}
	server := serve(t, registrytest.Config(), registry)

	got := send(t, server, "GET", "/v2/library/app/manifests/1")
	if got.Status != 200 || !strings.HasPrefix(got.Header.Get("Warning"), `299 - "`) {
		t.Errorf("GET stale manifest = %d with Warning %q; want 200 with warning code 299",
			got.Status, got.Header.Get("Warning"))
	}
}

// The handler checks a manifest's reported digest and size. It relies on the Registry to verify the content.
func TestManifestCorruptionReturns500(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	for name, tweak := range map[string]func(m *mirror.Manifest){
		"wrong digest":       func(m *mirror.Manifest) { m.Digest = oci.MustDigest(registrytest.UnknownDigest) },
		"truncated manifest": func(m *mirror.Manifest) { m.Raw = m.Raw[:10] },
	} {
		registry.Tweak = func(m mirror.Manifest) (mirror.Manifest, bool) {
			tweak(&m)
			return m, true
		}
		got := send(t, server, "GET", "/v2/library/app/manifests/"+img.Index.Digest.String())
		registrytest.WantError(t, name, got, 500, "UNKNOWN")
	}
}

func TestBlobIsServedWithDigestHeaders(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("quay.io", "team/tool", "1")
	server := serve(t, registrytest.Config(), registry)
	layer := img.Layers[1]
	path := "/v2/quay.io/team/tool/blobs/" + layer.Digest.String()

	for _, method := range []string{"HEAD", "GET"} {
		got := send(t, server, method, path)
		want := string(registry.Blobs[layer.Digest])
		if method == "HEAD" {
			want = ""
			if registry.Fetched[layer.Digest] != 0 {
				t.Errorf("HEAD fetched %d bytes; want none", registry.Fetched[layer.Digest])
			}
		}
		if got.Status != 200 || got.Length != layer.Size || got.Body != want {
			t.Errorf("%s blob = %d, Content-Length %d, %d body bytes; want 200, Content-Length %d, %d body bytes",
				method, got.Status, got.Length, len(got.Body), layer.Size, len(want))
		}

		for name, want := range map[string]string{
			"Content-Type":          "application/octet-stream",
			"Docker-Content-Digest": layer.Digest.String(),
			"Etag":                  `"` + layer.Digest.String() + `"`,
			"Accept-Ranges":         "bytes",
			"OCI-Namespace":         "quay.io",
		} {
			if got.Header.Get(name) != want {
				t.Errorf("%s blob: header %s = %q; want %q", method, name, got.Header.Get(name), want)
			}
		}
	}
}

func TestBlobWithZeroLengthIsServed(t *testing.T) {
	registry := registrytest.NewMemory()
	repo := oci.Repository{Upstream: "docker.io", Path: "library/app"}
	d := registry.AddBlob(repo, nil).Digest
	server := serve(t, registrytest.Config(), registry)

	got := send(t, server, "GET", "/v2/app/blobs/"+d.String())
	if got.Status != 200 || got.Length != 0 || got.Header.Get("Etag") == "" {
		t.Errorf("GET empty blob = %d, %d bytes, ETag %q; want 200, 0 bytes and an ETag",
			got.Status, got.Length, got.Header.Get("Etag"))
	}

	got = send(t, server, "GET", "/v2/app/blobs/"+d.String(), "Range", "bytes=0-")
	registrytest.WantError(t, "range request for an empty blob", got, 416, "RANGE_INVALID")
}

// The handler looks up a blob in the requested repository, even for a conditional request (P6).
func TestBlobIsScopedToRepository(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	registry.AddImage("docker.io", "library/other", "1")
	server := serve(t, registrytest.Config(), registry)

	path := "/v2/library/other/blobs/" + img.Config.Digest.String()
	registrytest.WantError(t, "GET blob from another repository", send(t, server, "GET", path), 404, "BLOB_UNKNOWN")
	registrytest.WantError(t, "conditional GET for a blob from another repository",
		send(t, server, "GET", path, "If-None-Match", "*"), 404, "BLOB_UNKNOWN")
}

func TestRangeRequestReturnsRequestedBytes(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	d := img.Layers[0].Digest
	data := string(registry.Blobs[d])
	size := len(data)
	etag := `"` + d.String() + `"`
	part := func(off, end int) (int, string, string) {
		return 206, data[off:end], fmt.Sprintf("bytes %d-%d/%d", off, end-1, size)
	}

	for _, test := range []struct {
		name, value, ifRange string
		want                 func() (int, string, string)
	}{
		{"first bytes", "bytes=0-99", "", func() (int, string, string) { return part(0, 100) }},
		{"one byte", "bytes=7-7", "", func() (int, string, string) { return part(7, 8) }},
		{"open-ended (dockerd and ctr)", "bytes=1000-", "", func() (int, string, string) {
			return part(1000, size)
		}},
		{"end equals blob size (regctl)", "bytes=1000-" + strconv.Itoa(size), "", func() (int, string, string) {
			return part(1000, size)
		}},
		{"suffix", "bytes=-10", "", func() (int, string, string) { return part(size-10, size) }},
		{"suffix longer than blob", "bytes=-999999999", "", func() (int, string, string) { return part(0, size) }},
		{"end overflows int64", "bytes=5-99999999999999999999999", "", func() (int, string, string) {
			return part(5, size)
		}},
		{"whitespace and mixed case", "Bytes= 5-6 ", "", func() (int, string, string) { return part(5, 7) }},
		{"If-Range matches", "bytes=5-6", etag, func() (int, string, string) { return part(5, 7) }},
		{"If-Range does not match", "bytes=5-6", `"other"`, func() (int, string, string) { return 200, data, "" }},
		{"weak If-Range", "bytes=5-6", "W/" + etag, func() (int, string, string) { return 200, data, "" }},
		{"If-Range by date", "bytes=5-6", "Mon, 02 Jan 2006 15:04:05 GMT", func() (int, string, string) {
			return 200, data, ""
		}},
		{"empty list elements", "bytes=,5-6,, ", "", func() (int, string, string) { return part(5, 7) }},
		{"unknown range unit", "pieces=1-2", "", func() (int, string, string) { return 200, data, "" }},
	} {
		t.Run(test.name, func(t *testing.T) {
			registry.Fetched[d] = 0
			header := []string{"Range", test.value}
			if test.ifRange != "" {
				header = append(header, "If-Range", test.ifRange)
			}

			got := send(t, server, "GET", "/v2/library/app/blobs/"+d.String(), header...)
			status, body, contentRange := test.want()
			if got.Status != status ||
				got.Body != body || got.Length != int64(len(body)) || got.Header.Get("Content-Range") != contentRange {
				t.Errorf("GET with Range %s = %d, %d bytes, Content-Range %q; want %d, %d bytes, %q",
					test.value, got.Status, len(got.Body),
					got.Header.Get("Content-Range"), status, len(body), contentRange)
			}
			if registry.Fetched[d] != int64(len(body)) {
				t.Errorf("Range %s read %d bytes of the blob; want %d", test.value, registry.Fetched[d], len(body))
			}
		})
	}
}

func TestRangeNotSatisfiableReturns416(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	d, size := img.Layers[0].Digest, img.Layers[0].Size

	for _, value := range []string{
		"bytes=" + strconv.FormatInt(size, 10) + "-", "bytes=99999999999999999999-", "bytes=-0", "bytes=5-4", "bytes=",
		"bytes",
		"bytes=a-b", "bytes=-", "bytes=1", "bytes=--1", "bytes=1-2-3", "bytes=0x1-2", "bytes=1-2,x",
	} {
		got := send(t, server, "GET", "/v2/library/app/blobs/"+d.String(), "Range", value)
		registrytest.WantError(t, value, got, 416, "RANGE_INVALID")
		if want := "bytes */" + strconv.FormatInt(size, 10); got.Header.Get("Content-Range") != want {
			t.Errorf("Range %s: Content-Range = %q; want %q", value, got.Header.Get("Content-Range"), want)
		}
	}

	if registry.Fetched[d] != 0 {
		t.Errorf("unsatisfiable range requests read %d bytes of the blob; want 0", registry.Fetched[d])
	}
}

func TestIfNoneMatchReturns304(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	for path, d := range map[string]oci.Digest{
		"/v2/library/app/manifests/1":                            img.Index.Digest,
		"/v2/library/app/blobs/" + img.Layers[0].Digest.String(): img.Layers[0].Digest,
	} {
		etag := `"` + d.String() + `"`
		for value, want := range map[string]int{
			etag:             304,
			`"x", W/` + etag: 304,
			"*":              304,
			`"x"`:            200,
			d.String():       200,
		} {
			got := send(t, server, "GET", path, "If-None-Match", value)
			if got.Status != want ||
				got.Header.Get("Etag") != etag || got.Header.Get("Docker-Content-Digest") != d.String() {
				t.Errorf("GET %s with If-None-Match %s = %d with ETag %s; want %d with ETag %s",
					path, value, got.Status, got.Header.Get("Etag"), want, etag)
			}
			if want == 304 && got.Body != "" {
				t.Errorf("GET %s = 304 with a %d-byte body; want no body", path, len(got.Body))
			}
		}
	}
}

func TestTagListLinkPointsToMirror(t *testing.T) {
	registry := registrytest.NewMemory()
	for _, tag := range []string{"a", "b", "c"} {
		registry.AddImage("quay.io", "team/tool", tag)
	}
	registry.Next = `</v2/team/tool/tags/list?last=b&n=2>; rel="next"`
	server := serve(t, registrytest.Config(), registry)

	for path, link := range map[string]string{
		"/v2/quay.io/team/tool/tags/list?n=2":    `</v2/quay.io/team/tool/tags/list?last=b&n=2>; rel="next"`,
		"/v2/team/tool/tags/list?ns=quay.io&n=2": `</v2/team/tool/tags/list?last=b&n=2&ns=quay.io>; rel="next"`,
	} {
		got := send(t, server, "GET", path)
		if got.Status != 200 || got.Body != `{"name":"team/tool","tags":["a","b"]}` || got.Header.Get("Link") != link {
			t.Errorf("GET %s = %d %s, Link %s; want 200 with tags a and b, Link %s",
				path, got.Status, got.Body, got.Header.Get("Link"), link)
		}
	}

	registry.Next = ""
	got := send(t, server, "GET", "/v2/quay.io/team/tool/tags/list?last=b&n=2")
	if got.Body != `{"name":"team/tool","tags":["c"]}` || got.Header.Get("Link") != "" {
		t.Errorf("last page = %s with Link %q; want tag c and no Link header", got.Body, got.Header.Get("Link"))
	}
}

func TestTagListWithZeroLimitIsEmpty(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	got := send(t, server, "GET", "/v2/library/app/tags/list?n=0")
	if got.Status != 200 || got.Body != `{"name":"library/app","tags":[]}` || got.Header.Get("Link") != "" {
		t.Errorf("GET tags/list?n=0 = %d %s, Link %q; want 200 with no tags and no Link header",
			got.Status, got.Body, got.Header.Get("Link"))
	}
}

func TestTagListWithUnsupportedLinkReturns404(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("quay.io", "team/tool", "a")
	server := serve(t, registrytest.Config(), registry)

	for _, link := range []string{
		`</v2/team/tool/tags/list?next_page=gAAA>; rel="next"`, "nonsense", "<%zz>", "</x?last=%00>",
	} {
		registry.Next = link
		got := send(t, server, "GET", "/v2/quay.io/team/tool/tags/list")
		registrytest.WantError(t, link, got, 404, "UNSUPPORTED")
	}
}

func TestReferrersForwardsArtifactTypeFilter(t *testing.T) {
	registry := registrytest.NewMemory()
	const index = `{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[]}`
	var gotType string
	registry.Refer = func(d oci.Digest, artifactType string) (mirror.Page, error) {
		gotType = artifactType
		return mirror.Page{Raw: []byte(index), Filtered: artifactType == "a/b"}, nil
	}
	server := serve(t, registrytest.Config(), registry)

	for _, test := range []struct{ query, artifactType, applied string }{
		{"", "", ""},
		{"?artifactType=a%2Fb", "a/b", "artifactType"},
		{"?artifactType=c/d", "c/d", ""},
	} {
		got := send(t, server, "GET", "/v2/library/app/referrers/"+registrytest.UnknownDigest+test.query)
		if got.Status != 200 || got.Body != index || got.Header.Get("Content-Type") != oci.MediaTypeOCIIndex {
			t.Errorf("GET referrers%s = %d, Content-Type %s, body %s; want 200 with an empty OCI index",
				test.query, got.Status, got.Header.Get("Content-Type"), got.Body)
		}
		if gotType != test.artifactType || got.Header.Get("OCI-Filters-Applied") != test.applied {
			t.Errorf("GET referrers%s: artifact type = %q, OCI-Filters-Applied = %q; want %q, %q", test.query, gotType,
				got.Header.Get("OCI-Filters-Applied"), test.artifactType, test.applied)
		}
	}

	registry.Refer = func(oci.Digest, string) (mirror.Page, error) { return mirror.Page{}, oci.ErrUnsupported }
	registrytest.WantError(t, "upstream without a referrers API",
		send(t, server, "GET", "/v2/library/app/referrers/"+registrytest.UnknownDigest), 404, "UNSUPPORTED")
}
