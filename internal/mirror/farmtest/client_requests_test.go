package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestUncachedBlobNotDownloadedForHeadRequest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 4*mib + 3
		d := testfarm.PutBlob(t, f, 300, size, "library/head")

		for range 2 {
			for _, n := range f.Nodes {
				r := n.Request(t.Context(), http.MethodHead, "library/head/blobs/"+d.String())
				if r.Status != http.StatusOK || r.Header.Get("Content-Length") != strconv.Itoa(size) ||
					r.Header.Get("Docker-Content-Digest") != d.String() {
					t.Errorf("HEAD at %s = %d, length %s; want 200 and %d",
						n.ID(), r.Status, r.Header.Get("Content-Length"), size)
				}
			}
		}

		stats := f.Hub.Stats()
		if stats.BlobBytes != 0 || stats.Redirects != 0 || stats.Blobs[d.String()].Heads != 1 {
			t.Errorf("upstream served %d bytes, %d GETs and %d HEADs; want 0, 0 and 1",
				stats.BlobBytes, stats.Redirects, stats.Blobs[d.String()].Heads)
		}
	})
}

func TestUncachedBlobDownloadLimitedToRequestedRange(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 5*mib + 11
		data := testfarm.RandomBytes(301, size)

		for i, c := range []struct {
			header, contentRange string
			status               int
			want                 []byte
		}{
			{"bytes=0-0", "bytes 0-0/%d", http.StatusPartialContent, data[:1]},
			{"bytes=2000000-2000999", "bytes 2000000-2000999/%d", http.StatusPartialContent, data[2000000:2001000]},
			{"bytes=-7", fmt.Sprintf("bytes %d-%d/%%d", size-7, size-1), http.StatusPartialContent, data[size-7:]},
			{
				fmt.Sprintf("bytes=%d-", size-9), fmt.Sprintf("bytes %d-%d/%%d", size-9, size-1),
				http.StatusPartialContent, data[size-9:],
			},
			{fmt.Sprintf("bytes=%d-", size), "bytes */%d", http.StatusRequestedRangeNotSatisfiable, nil},
		} {
			for k, n := range f.Nodes {
				data[0] = byte(10*i + k) // give each request a distinct, uncached blob
				d, err := f.Hub.PutBlob("library/range", bytes.Clone(data))
				if err != nil {
					t.Fatal(err)
				}
				if c.want != nil && c.header == "bytes=0-0" {
					c.want = data[:1]
				}

				r := n.Request(t.Context(), http.MethodGet, "library/range/blobs/"+d.String(), "Range", c.header)
				content := fmt.Sprintf(c.contentRange, size)
				if r.Status != c.status ||
					r.Header.Get("Content-Range") != content || c.want != nil && !bytes.Equal(r.Body, c.want) {
					t.Errorf("GET of range %s at %s = %d with Content-Range %q and %d bytes; want %d, %q and %d bytes",
						c.header, n.ID(), r.Status, r.Header.Get("Content-Range"), r.Size,
						c.status, content, len(c.want))
				}
				if got := f.Hub.Stats().Blobs[d.String()].Bytes; got != int64(len(c.want)) {
					t.Errorf("Range %s: upstream sent %d bytes; want %d", c.header, got, len(c.want))
				}
			}
		}
	})
}

func TestInvalidRequestsReturnOCIErrorCodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		const good = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"

		for _, c := range []struct {
			path, code string
			status     int
			header     []string
		}{
			{"library/app/blobs/sha256:12", "DIGEST_INVALID", 400, nil},
			{"library/app/blobs/md5:0123456789abcdef0123456789abcdef", "DIGEST_INVALID", 400, nil},
			{"library/app/blobs/SHA256:" + good[7:], "DIGEST_INVALID", 400, nil},
			{"library/app/manifests/sha256:12", "DIGEST_INVALID", 400, nil},
			{"library/app/manifests/-bad", "TAG_INVALID", 400, nil},
			{"library/app/manifests/" + string(bytes.Repeat([]byte("a"), 129)), "TAG_INVALID", 400, nil},
			{"Library/App/blobs/" + good, "NAME_INVALID", 400, nil},
			{"library/a__-b/blobs/" + good, "NAME_INVALID", 400, nil},
			{"library/%2e%2e/blobs/" + good, "", 400, nil},
			{"library/app%2fother/blobs/" + good, "", 400, nil},
			{"library/app%00/blobs/" + good, "", 400, nil},
			{"library/app/blobs/" + good + "?ns=their.example", "NAME_UNKNOWN", 404, nil},
			{"library/app/blobs/" + good + "?ns=http://evil", "NAME_INVALID", 400, nil},
			{"their.example/org/app/blobs/" + good, "NAME_UNKNOWN", 404, nil},
			{"library/app/blobs/" + good, "BLOB_UNKNOWN", 404, nil},
			{"library/app/manifests/" + good, "MANIFEST_UNKNOWN", 404, nil},
			{"library/app/manifests/absent", "MANIFEST_UNKNOWN", 404, nil},
		} {
			r := n.Request(t.Context(), http.MethodGet, c.path, c.header...)
			if r.Status != c.status || !bytes.Contains(r.Body, []byte(c.code)) {
				t.Errorf("GET %s = %d %s; want %d %s", c.path, r.Status, r.Body, c.status, c.code)
			}
		}

		r := n.Request(t.Context(), http.MethodGet, "", "Host", "evil.example")
		if r.Status != http.StatusMisdirectedRequest {
			t.Errorf("GET /v2/ with an unknown Host header = %d; want 421", r.Status)
		}
	})
}

// Oversized and schema 1 manifests are rejected promptly, with a status that makes clients fall back to the upstream.
func TestUnsupportedManifestIsRejected(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		large := append([]byte(`{"annotations":{"a":"`), bytes.Repeat([]byte("x"), oci.MaxManifestBytes)...)

		for tag, c := range map[string]struct {
			mediaType string
			raw       []byte
			statuses  []int
		}{
			"large":    {oci.MediaTypeOCIManifest, append(large, `"}}`...), []int{http.StatusRequestEntityTooLarge}},
			"schema-1": {oci.MediaTypeDockerSigned1, []byte(`{"schemaVersion":1}`), []int{http.StatusNotFound}},
		} {
			if _, err := f.Hub.PutManifest("library/odd", tag, c.mediaType, c.raw); err != nil {
				t.Fatal(err)
			}

			for _, n := range f.Nodes {
				for range 2 {
					r := n.Request(t.Context(), http.MethodGet, "library/odd/manifests/"+tag, testfarm.AcceptAll...)
					if !slices.Contains(c.statuses, r.Status) || r.Took > 5*time.Second {
						t.Errorf("GET of the %s manifest at %s = %d %.200s after %v; want %v within 5s",
							tag, n.ID(), r.Status, r.Body, r.Took, c.statuses)
					}
				}
			}
		}

		err := f.Nodes[0].Pull(t.Context(), "library/odd", testfarm.PutBlob(t, f, 320, 1000, "library/odd"))
		if err != nil {
			t.Errorf("blob pull after the rejected manifests: %v", err)
		}
	})
}

func TestCorruptManifestIsNotServed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		i := testfarm.PutImage(t, f, 321, "library/bent", "latest", mib)
		fault := f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Method: http.MethodGet, Do: hub.FlipAt, At: 30})

		for _, n := range f.Nodes {
			for _, reference := range []string{i.Digest.String(), "latest"} {
				r := n.Request(t.Context(), http.MethodGet, "library/bent/manifests/"+reference, testfarm.AcceptAll...)
				if r.Status != http.StatusBadGateway && r.Status != http.StatusServiceUnavailable {
					t.Errorf("GET of corrupt manifest %s at %s = %d %.200s; want 502 or 503",
						reference, n.ID(), r.Status, r.Body)
				}
			}
		}

		if err := f.Hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
		for _, n := range f.Nodes {
			f.Eventually("the node to serve the intact manifest", func() bool {
				return bytes.Equal(n.Request(t.Context(), http.MethodGet, "library/bent/manifests/latest",
					testfarm.AcceptAll...).Body, i.Raw)
			})
		}
	})
}
