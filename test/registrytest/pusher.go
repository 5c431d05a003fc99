package registrytest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
)

// Pusher is a client of one hosted repository.
type Pusher struct {
	T      *testing.T
	Server *httptest.Server
	Repo   string // name in the URL path, such as "farm.internal/team/app"
	Query  string // "?ns=…" or ""
}

func NewPusher(t *testing.T) (Pusher, *Hosted) {
	f := NewHosted(t, nil)
	return Pusher{T: t, Server: ServeHosted(t, HostedConfig(), f), Repo: HostedPrefix + "/team/app"}, f
}

// Do sends a request to a repository-relative path or an upload Location. Headers are passed as name-value pairs.
func (p Pusher) Do(method, path string, body io.Reader, header ...string) Response {
	p.T.Helper()
	target := path
	if !strings.HasPrefix(path, "/v2/") {
		target = "/v2/" + p.Repo + path
		if p.Query != "" {
			target += p.Query
		}
	}

	req, err := http.NewRequestWithContext(p.T.Context(), method, p.Server.URL+target, body)
	if err != nil {
		p.T.Fatal(err)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Add(header[i], header[i+1])
	}

	resp, err := p.Server.Client().Do(req)
	if err != nil {
		p.T.Fatalf("%s %s: %v", method, path, err)
	}
	defer func() { _ = resp.Body.Close() }()

	raw, err := io.ReadAll(resp.Body)
	if err != nil {
		p.T.Fatalf("%s %s: reading the body: %v", method, path, err)
	}
	return Response{resp.StatusCode, resp.Header, resp.ContentLength, string(raw)}
}

// Want is like Do but fails the test unless the response has the given status.
func (p Pusher) Want(status int, method, path string, body io.Reader, header ...string) Response {
	p.T.Helper()
	got := p.Do(method, path, body, header...)
	if got.Status != status {
		p.T.Fatalf("%s %s = status %d, body %s; want status %d", method, path, got.Status, got.Body, status)
	}
	return got
}

func (p Pusher) Start() string {
	p.T.Helper()
	got := p.Want(202, "POST", "/blobs/uploads/", nil)
	location := got.Header.Get("Location")
	if location == "" ||
		got.Header.Get("Docker-Upload-UUID") == "" || got.Header.Get("Range") != "0-0" || got.Length != 0 {
		p.T.Fatalf("POST /blobs/uploads/ returned headers %v; want Location, Docker-Upload-UUID, Range 0-0 and no body",
			got.Header)
	}
	return location
}

// WithDigest returns location with its digest query parameter set to d.
func WithDigest(location string, d oci.Digest) string {
	u, err := url.Parse(location)
	if err != nil {
		panic(err)
	}

	values := u.Query()
	values.Set("digest", d.String())
	u.RawQuery = values.Encode()
	return u.String()
}

func (p Pusher) Blob(data []byte) oci.Descriptor {
	p.T.Helper()
	d := oci.FromBytes(oci.SHA256, data)
	got := p.Want(201, "PUT", WithDigest(p.Start(), d), bytes.NewReader(data))
	p.CheckBlobCreated(got, d, data)
	return oci.Descriptor{MediaType: "application/octet-stream", Digest: d, Size: int64(len(data))}
}

// CheckBlobCreated checks the response to a blob upload and verifies that the blob can be read back.
func (p Pusher) CheckBlobCreated(got Response, d oci.Digest, data []byte) {
	p.T.Helper()
	if got.Header.Get("Docker-Content-Digest") != d.String() {
		p.T.Errorf("Docker-Content-Digest = %q; want %s", got.Header.Get("Docker-Content-Digest"), d)
	}

	stored := p.Want(200, "GET", got.Header.Get("Location"), nil)
	if stored.Body != string(data) {
		p.T.Errorf("GET blob returned %d bytes that differ from the %d bytes uploaded", len(stored.Body), len(data))
	}

	head := p.Want(200, "HEAD", "/blobs/"+d.String(), nil)
	if head.Length != int64(len(data)) || head.Header.Get("Docker-Content-Digest") != d.String() {
		p.T.Errorf("HEAD blob = length %d, headers %v; want length %d and digest %s",
			head.Length, head.Header, len(data), d)
	}
}

func (p Pusher) CheckBlobMissing(d oci.Digest) {
	p.T.Helper()
	WantError(p.T, "GET missing blob", p.Do("GET", "/blobs/"+d.String(), nil), 404,
		missingBlobCode(p.Do("GET", "/blobs/"+d.String(), nil)))
}

// missingBlobCode returns the expected error code for a missing blob: BLOB_UNKNOWN, or NAME_UNKNOWN if the repository
// does not exist.
func missingBlobCode(got Response) string {
	if strings.Contains(got.Body, "NAME_UNKNOWN") {
		return "NAME_UNKNOWN"
	}
	return "BLOB_UNKNOWN"
}

func (p Pusher) Manifest(
	status int, ref, mediaType string, content any, header ...string,
) (oci.Digest, []byte, Response) {
	p.T.Helper()
	raw, err := json.Marshal(content)
	if err != nil {
		p.T.Fatal(err)
	}

	d := oci.FromBytes(oci.SHA256, raw)
	ref = strings.ReplaceAll(ref, "DIGEST", d.String())
	got := p.Want(status, "PUT", "/manifests/"+ref, bytes.NewReader(raw), append(header, "Content-Type", mediaType)...)
	return d, raw, got
}

// Chunked uploads data in three chunks. If lastByPut is set, the final PUT carries the last chunk.
func (p Pusher) Chunked(data []byte, d oci.Digest, lastByPut bool) Response {
	p.T.Helper()
	location := p.Start()
	chunkSize := len(data)/3 + 1
	for first := 0; first < len(data); first += chunkSize {
		last := min(first+chunkSize, len(data)) - 1
		headers := []string{
			"Content-Range", fmt.Sprintf("%d-%d", first, last), "Content-Type", "application/octet-stream",
		}

		part := bytes.NewReader(data[first : last+1])
		if lastByPut && last == len(data)-1 {
			return p.Want(201, "PUT", WithDigest(location, d), part, headers...)
		}

		got := p.Want(202, "PATCH", location, part, headers...)
		if want := fmt.Sprintf("0-%d", last); got.Header.Get("Range") != want {
			p.T.Errorf("PATCH bytes %d-%d: Range = %q; want %q", first, last, got.Header.Get("Range"), want)
		}
		location = got.Header.Get("Location")
	}

	return p.Want(201, "PUT", WithDigest(location, d), nil)
}

// PushedImage starts a registry and pushes a test image to it.
func PushedImage(t *testing.T) (p Pusher, host, name, digest string) {
	t.Helper()
	p, _ = NewPusher(t)
	image, err := images.Build(t.Context(), t.TempDir(),
		images.Spec{Layers: images.RandomLayers(1, 3_000_000, 5000), Compression: images.Gzip})
	if err != nil {
		t.Fatal(err)
	}

	if err := images.Push(t.Context(), image, p.Server.URL, HostedPrefix+"/team/app", "1", images.Auth{}); err != nil {
		t.Fatalf("push test image: %v", err)
	}

	host = p.Server.Listener.Addr().String()
	got := p.Want(200, "HEAD", "/manifests/1", nil)
	return p, host, host + "/" + HostedPrefix + "/team/app:1", got.Header.Get("Docker-Content-Digest")
}
