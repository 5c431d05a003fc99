package registryapi_test

import (
	"encoding/json"
	"math/rand/v2"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// dockerAccept lists the media types that dockerd 20.10 sends, each in a separate Accept header.
var dockerAccept = []string{
	"application/vnd.docker.distribution.manifest.v1+prettyjws", "application/json",
	oci.MediaTypeDockerManifest, oci.MediaTypeDockerList, oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest,
}

// A client replays the requests of a real registry client, using only information from the server's responses.
type client struct {
	t       *testing.T
	server  *httptest.Server
	prefix  string   // repository path
	query   string   // query string appended to every request
	header  []string // header names and values sent with every request
	accept  []string // Accept headers for manifest requests
	shuffle bool     // whether to send the Accept headers in random order
}

func (c client) send(method, path string, header ...string) registrytest.Response {
	c.t.Helper()
	got := send(c.t, c.server, method, "/v2/"+c.prefix+path+c.query, append(header, c.header...)...)
	if got.Status != 200 {
		c.t.Fatalf("%s %s%s%s = %d %s; want 200", method, c.prefix, path, c.query, got.Status, got.Body)
	}
	return got
}

func (c client) manifest(method, ref string) registrytest.Response {
	c.t.Helper()
	lines := append([]string(nil), c.accept...)
	if c.shuffle {
		rand.Shuffle(len(lines), func(i, j int) { lines[i], lines[j] = lines[j], lines[i] })
	}
	var header []string
	for _, line := range lines {
		header = append(header, "Accept", line)
	}
	return c.send(method, "/manifests/"+ref, header...)
}

// pull downloads an image and verifies every digest. If index lists several platforms, pull selects the first.
func (c client) pull(index registrytest.Response) {
	c.t.Helper()
	c.checkDigest(index, index.Header.Get("Docker-Content-Digest"))
	m, err := oci.ParseManifest(index.Header.Get("Content-Type"), []byte(index.Body))
	if err != nil {
		c.t.Fatal(err)
	}

	if m.Index() {
		d := m.Manifests[0].Digest.String()
		platform := c.manifest("GET", d)
		c.checkDigest(platform, d)
		if m, err = oci.ParseManifest(platform.Header.Get("Content-Type"), []byte(platform.Body)); err != nil {
			c.t.Fatal(err)
		}
	}

	for _, blob := range m.Blobs() {
		got := c.send("GET", "/blobs/"+blob.Digest.String())
		c.checkDigest(got, blob.Digest.String())
		if got.Length != blob.Size {
			c.t.Errorf("blob %s: Content-Length = %d; want %d", blob.Digest, got.Length, blob.Size)
		}
	}
}

func (c client) checkDigest(got registrytest.Response, digest string) {
	c.t.Helper()
	if d := oci.FromBytes("sha256", []byte(got.Body)); d.String() != digest {
		c.t.Errorf("body digest = %s; want %s", d, digest)
	}
	if got.Header.Get("Content-Encoding") != "" {
		c.t.Errorf("Content-Encoding for %s = %s; want none", digest, got.Header.Get("Content-Encoding"))
	}
}

func TestDockerdPullsImage(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	c := client{
		t:       t,
		server:  serve(t, registrytest.Config(), registry),
		prefix:  "library/app",
		accept:  dockerAccept,
		shuffle: true,
		header:  []string{"Connection", "close", "Accept-Encoding", "gzip"},
	}

	for range 5 {
		if got := send(t, c.server, "GET", "/v2/"); got.Status != 200 {
			t.Fatalf("GET /v2/ = %d; want 200", got.Status)
		}

		head := c.manifest("HEAD", "1")
		if head.Header.Get("Docker-Content-Digest") == "" || head.Length <= 0 || head.Header.Get("Content-Type") == "" {
			t.Fatalf("HEAD manifest returned headers %v and length %d; want a digest, content type and length",
				head.Header, head.Length)
		}
		c.pull(c.manifest("GET", head.Header.Get("Docker-Content-Digest")))
	}
}

func TestDockerdResumesBlobDownload(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	data := string(registry.Blobs[img.Layers[0].Digest])

	got := send(t, server, "GET", "/v2/library/app/blobs/"+img.Layers[0].Digest.String(), "Range", "bytes=12345-")
	if got.Status != 206 || got.Body != data[12345:] {
		t.Errorf("GET from offset 12345 = %d with %d bytes; want 206 with the remaining %d bytes",
			got.Status, len(got.Body), len(data)-12345)
	}
}

func TestContainerdPullsImage(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	registry.AddImage("quay.io", "team/tool", "1")
	server := serve(t, registrytest.Config(), registry)
	accept := []string{strings.Join([]string{
		oci.MediaTypeDockerManifest, oci.MediaTypeDockerList, oci.MediaTypeOCIManifest,
		oci.MediaTypeOCIIndex, "*/*",
	}, ", ")}

	for _, c := range []client{
		{prefix: "library/app", query: "?ns=docker.io"},
		{prefix: "team/tool", query: "?ns=quay.io"},
	} {
		c.t = t
		c.server = server
		c.accept = accept
		c.header = []string{"Accept-Encoding", "zstd;q=1.0, gzip;q=0.8, deflate;q=0.5"}
		head := c.manifest("HEAD", "1")
		c.pull(c.manifest("GET", head.Header.Get("Docker-Content-Digest")))
	}
}

func TestPodmanPullsImage(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	registry.AddImage("quay.io", "team/tool", "1")
	server := serve(t, registrytest.Config(), registry)

	for _, prefix := range []string{"library/app", "quay.io/team/tool"} {
		c := client{t: t, server: server, prefix: prefix, accept: dockerAccept, header: []string{"Connection", "close"}}
		if got := send(t, server, "GET", "/v2/"); got.Status != 200 {
			t.Fatalf("GET /v2/ = %d; want 200", got.Status)
		}
		c.pull(c.manifest("GET", "1"))
	}
}

func TestRegctlPullsImage(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	c := client{t: t, server: server, prefix: "library/app", query: "?ns=registry-1.docker.io", accept: dockerAccept}

	index := c.manifest("GET", "1")
	if got := index.Header.Get("OCI-Namespace"); got != "docker.io" {
		t.Errorf("OCI-Namespace = %q; want docker.io", got)
	}
	c.pull(index)

	path := "/v2/library/app/blobs/" + img.Layers[0].Digest.String() + c.query
	want := send(t, server, "GET", path).Body[10:48001]
	resumed := send(t, server, "GET", path, "Range", "bytes=10-48000")
	if resumed.Status != 206 || resumed.Body != want {
		t.Errorf("GET with Range bytes=10-48000 = %d with %d bytes; want 206 with those %d bytes of the layer",
			resumed.Status, len(resumed.Body), len(want))
	}
}

func TestCranePullsImageAndListsTags(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	c := client{
		t:      t,
		server: server,
		prefix: "library/app",
		accept: []string{strings.Join([]string{oci.MediaTypeDockerManifest, oci.MediaTypeDockerList}, ",")},
	}

	c.pull(c.manifest("GET", "1"))

	var list struct{ Tags []string }
	err := json.Unmarshal([]byte(send(t, server, "GET", "/v2/library/app/tags/list?n=1000").Body), &list)
	if err != nil || len(list.Tags) != 1 {
		t.Errorf("tag list = %v, %v; want one tag", list.Tags, err)
	}
	registrytest.WantError(t, "GET /v2/_catalog", send(t, server, "GET", "/v2/_catalog?n=1000"), 404, "UNSUPPORTED")
}
