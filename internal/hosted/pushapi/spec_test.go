package pushapi_test

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// In a hosted repository, reading or deleting an invalid tag returns 404, and pushing it returns 400.
func TestManifestRequestsWithInvalidTag(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	image := imageOf(oci.MediaTypeOCIManifest, p.Blob([]byte("{}")))
	p.Manifest(201, "1", oci.MediaTypeOCIManifest, image)

	const tag = "/manifests/.INVALID_MANIFEST_NAME"
	for _, method := range []string{"GET", "DELETE"} {
		registrytest.WantError(t, method, p.Do(method, tag, nil), 404, "MANIFEST_UNKNOWN")
	}
	p.Want(404, "HEAD", tag, nil)
	p.Manifest(400, ".INVALID_MANIFEST_NAME", oci.MediaTypeOCIManifest, image)

	upstream := p
	upstream.Repo = "library/app"
	registrytest.WantError(t, "GET invalid upstream tag", upstream.Do("GET", tag, nil), 400, "TAG_INVALID")
	registrytest.WantError(t, "DELETE invalid upstream tag", upstream.Do("DELETE", tag, nil), 400, "TAG_INVALID")
}

func TestManifestIgnoresContentTypeParameters(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	image := imageOf(oci.MediaTypeOCIManifest, p.Blob([]byte("{}")))
	for _, parameters := range []string{"; charset=utf-8", "; charset", ";", "; a=b; a=c"} {
		raw, err := json.Marshal(image)
		if err != nil {
			t.Fatal(err)
		}

		got := p.Do("PUT", "/manifests/1", bytes.NewReader(raw), "Content-Type", oci.MediaTypeOCIManifest+parameters)
		if got.Status != 201 {
			t.Errorf("PUT with Content-Type %q = %d %s; want 201",
				oci.MediaTypeOCIManifest+parameters, got.Status, got.Body)
		}

		resp := p.Want(200, "GET", "/manifests/1", nil)
		if resp.Header.Get("Content-Type") != oci.MediaTypeOCIManifest {
			t.Errorf("GET manifest: Content-Type = %q; want %q",
				resp.Header.Get("Content-Type"), oci.MediaTypeOCIManifest)
		}
	}
}

func TestTagListWithZeroPageSize(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	registrytest.WantError(t, "unknown repository", p.Do("GET", "/tags/list?n=0", nil), 404, "NAME_UNKNOWN")

	p.Manifest(201, "1", oci.MediaTypeOCIManifest, imageOf(oci.MediaTypeOCIManifest, p.Blob([]byte("{}"))))
	got := p.Want(200, "GET", "/tags/list?n=0", nil)
	if want := `{"name":"` + p.Repo + `","tags":[]}`; got.Body != want || got.Header.Get("Link") != "" {
		t.Errorf("GET /tags/list?n=0 = %s, Link %q; want %s and no Link header", got.Body, got.Header.Get("Link"), want)
	}
}

// Some clients read the response only after they have sent the whole body. The server must drain the body of a rejected
// request so that these clients receive the error.
func TestPushDrainsRejectedBody(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	upload := p.Start()

	for _, c := range []struct {
		name, request string
		size          int64
		status        int
	}{
		{
			"oversized manifest", "PUT /v2/" + p.Repo + "/manifests/1", oci.MaxManifestBytes + 1,
			http.StatusRequestEntityTooLarge,
		},
		{"out-of-order chunk", "PATCH " + upload, 12 << 20, http.StatusRequestedRangeNotSatisfiable},
		{"upstream repository", "POST /v2/library/app/blobs/uploads/", 12 << 20, http.StatusForbidden},
	} {
		conn, err := net.Dial("tcp", p.Server.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = conn.Close() }()

		_, err = fmt.Fprintf(conn,
			"%s HTTP/1.1\r\nHost: %s\r\nContent-Type: %s\r\nContent-Range: 1-%d\r\nContent-Length: %d\r\n\r\n",
			c.request, p.Server.Listener.Addr(), oci.MediaTypeOCIManifest, c.size, c.size)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := conn.Write(make([]byte, c.size)); err != nil {
			t.Errorf("%s: writing the request body: %v", c.name, err)
		}

		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Errorf("%s: reading the response: %v; want status %d", c.name, err, c.status)
			continue
		}
		if resp.StatusCode != c.status || !resp.Close {
			t.Errorf("%s: response status = %d, connection closed = %v; want %d and a closed connection",
				c.name, resp.StatusCode, resp.Close, c.status)
		}
		_ = resp.Body.Close()
	}
}
