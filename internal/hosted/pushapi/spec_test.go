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

func TestNoManifestHasATagThatIsNone(t *testing.T) {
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
	registrytest.WantError(t, "GET of an upstream's", upstream.Do("GET", tag, nil), 400, "TAG_INVALID")
	registrytest.WantError(t, "DELETE of an upstream's", upstream.Do("DELETE", tag, nil), 400, "TAG_INVALID")
}

func TestParametersOfAContentTypeAreIgnored(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	image := imageOf(oci.MediaTypeOCIManifest, p.Blob([]byte("{}")))
	for _, parameters := range []string{"; charset=utf-8", "; charset", ";", "; a=b; a=c"} {
		raw, err := json.Marshal(image)
		if err != nil {
			t.Fatal(err)
		}
		got := p.Do("PUT", "/manifests/1", bytes.NewReader(raw), "Content-Type", oci.MediaTypeOCIManifest+parameters)
		if got.Status != 201 {
			t.Errorf("PUT with Content-Type %q: %d %s; want 201",
				oci.MediaTypeOCIManifest+parameters, got.Status, got.Body)
		}
		if back := p.Want(200, "GET", "/manifests/1",
			nil); back.Header.Get("Content-Type") != oci.MediaTypeOCIManifest {
			t.Errorf("GET: Content-Type %q; want it without parameters", back.Header.Get("Content-Type"))
		}
	}
}

func TestAPageOfNoTagsIsEmpty(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	registrytest.WantError(t, "of no repository", p.Do("GET", "/tags/list?n=0", nil), 404, "NAME_UNKNOWN")
	p.Manifest(201, "1", oci.MediaTypeOCIManifest, imageOf(oci.MediaTypeOCIManifest, p.Blob([]byte("{}"))))
	got := p.Want(200, "GET", "/tags/list?n=0", nil)
	if want := `{"name":"` + p.Repo + `","tags":[]}`; got.Body != want || got.Header.Get("Link") != "" {
		t.Errorf("GET of no tags: %s, Link %q; want %s and no Link", got.Body, got.Header.Get("Link"), want)
	}
}

// TestARefusedBodyDoesNotCostItsAnswer sends as clients do that look for an answer only after all of the body.
func TestARefusedBodyDoesNotCostItsAnswer(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	upload := p.Start()
	for _, c := range []struct {
		what, head string
		size       int64
		status     int
	}{
		{
			"a manifest that is too large", "PUT /v2/" + p.Repo + "/manifests/1", oci.MaxManifestBytes + 1,
			http.StatusRequestEntityTooLarge,
		},
		{"a part out of order", "PATCH " + upload, 12 << 20, http.StatusRequestedRangeNotSatisfiable},
		{"a name that is not hosted", "POST /v2/library/app/blobs/uploads/", 12 << 20, http.StatusForbidden},
	} {
		conn, err := net.Dial("tcp", p.Server.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = conn.Close() }()
		_, err = fmt.Fprintf(conn,
			"%s HTTP/1.1\r\nHost: %s\r\nContent-Type: %s\r\nContent-Range: 1-%d\r\nContent-Length: %d\r\n\r\n",
			c.head, p.Server.Listener.Addr(), oci.MediaTypeOCIManifest, c.size, c.size)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := conn.Write(make([]byte, c.size)); err != nil {
			t.Errorf("%s: sending it: %v; want that it is taken", c.what, err)
		}
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Errorf("%s: reading the answer: %v; want %d", c.what, err, c.status)
			continue
		}
		if resp.StatusCode != c.status || !resp.Close {
			t.Errorf("%s: %d, close %v; want %d and that the connection ends",
				c.what, resp.StatusCode, resp.Close, c.status)
		}
		_ = resp.Body.Close()
	}
}
