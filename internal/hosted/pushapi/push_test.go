package pushapi_test

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

func randomBytes(n int) []byte {
	data := make([]byte, n)
	r := rand.NewChaCha8([32]byte{byte(rand.Uint32()), byte(rand.Uint32()), byte(rand.Uint32()), byte(rand.Uint32())})
	_, _ = r.Read(data)
	return data
}

func imageOf(mediaType string, config oci.Descriptor, layers ...oci.Descriptor) map[string]any {
	return map[string]any{"schemaVersion": 2, "mediaType": mediaType, "config": config, "layers": layers}
}

func TestUploadMethods(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		for _, size := range []int{0, 2, 512, 1<<20 + 17} {
			t.Run(fmt.Sprintf("%s/%d", algorithm, size), func(t *testing.T) { testUploadMethods(t, algorithm, size) })
		}
	}
}

func testUploadMethods(t *testing.T, algorithm string, size int) {
	p, _ := registrytest.NewPusher(t)
	newBlob := func() ([]byte, oci.Digest) {
		data := randomBytes(size)
		return data, oci.FromBytes(algorithm, data)
	}

	data, d := newBlob()
	p.CheckBlobCreated(p.Want(201, "POST", "/blobs/uploads/?digest="+d.String(), bytes.NewReader(data), "Content-Type",
		"application/octet-stream"), d, data)

	data, d = newBlob()
	p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(p.Start(), d), bytes.NewReader(data)), d, data)

	data, d = newBlob()
	begun := p.Want(202, "POST", "/blobs/uploads/?digest-algorithm="+algorithm, nil).Header.Get("Location")
	p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(begun, d), bytes.NewReader(data)), d, data)

	// Stream the blob without a Content-Length header.
	data, d = newBlob()
	sent := p.Want(202, "PATCH", p.Start(), struct{ io.Reader }{bytes.NewReader(data)})
	if want := "0-" + strconv.Itoa(max(0, size-1)); sent.Header.Get("Range") != want {
		t.Errorf("streamed PATCH: Range = %q; want %q", sent.Header.Get("Range"), want)
	}
	p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(sent.Header.Get("Location"), d), nil), d, data)

	if size < 3 {
		return
	}
	for _, lastByPut := range []bool{false, true} {
		data, d = newBlob()
		p.CheckBlobCreated(p.Chunked(data, d, lastByPut), d, data)
	}
}

func TestUploadChunkMustMatchContentRange(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	chunked := func() io.Reader { return io.MultiReader(bytes.NewReader(randomBytes(100))) }
	for text, code := range map[string]string{
		"0-98":                  "SIZE_INVALID",
		"0-100":                 "SIZE_INVALID",
		"0-9223372036854775807": "BLOB_UPLOAD_INVALID",
	} {
		registrytest.WantError(t, "Content-Range "+text, p.Do("PATCH", p.Start(), chunked(), "Content-Range", text),
			400, code)
	}

	p.Want(202, "PATCH", p.Start(), chunked(), "Content-Range", "0-99")
}

// An out-of-order chunk is rejected, but the client can still complete the upload.
func TestUploadRejectsOutOfOrderChunk(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	data := randomBytes(300)
	d := oci.FromBytes(oci.SHA256, data)
	location := p.Want(202, "PATCH", p.Start(), bytes.NewReader(data[:100]), "Content-Range",
		"0-99").Header.Get("Location")

	for _, out := range []string{"200-299", "0-99", "99-198", "101-200"} {
		first, _ := strconv.Atoi(strings.Split(out, "-")[0])
		got := p.Do("PATCH", location, bytes.NewReader(data[first:min(300, first+100)]), "Content-Range", out)
		registrytest.WantError(t, "PATCH "+out, got, 416, "BLOB_UPLOAD_INVALID")
		if got.Header.Get("Range") != "0-99" || got.Header.Get("Location") == "" {
			t.Errorf("out-of-order PATCH: response headers = %v; want Range 0-99 and a Location", got.Header)
		}

		registrytest.WantError(t, "PUT "+out,
			p.Do("PUT", registrytest.WithDigest(location, d), bytes.NewReader(data[first:min(300, first+100)]),
				"Content-Range", out), 416, "BLOB_UPLOAD_INVALID")
	}

	status := p.Want(204, "GET", location, nil)
	if status.Header.Get("Range") != "0-99" ||
		status.Header.Get("Location") == "" || status.Header.Get("Docker-Upload-UUID") == "" {
		t.Errorf("GET upload: headers = %v; want Range 0-99, Location and Docker-Upload-UUID", status.Header)
	}

	for text, code := range map[string]string{
		"100-":    "BLOB_UPLOAD_INVALID",
		"x":       "BLOB_UPLOAD_INVALID",
		"200-100": "BLOB_UPLOAD_INVALID",
		"100-298": "SIZE_INVALID",
	} {
		registrytest.WantError(t, "Content-Range "+text,
			p.Do("PATCH", location, bytes.NewReader(data[100:]), "Content-Range", text),
			400, code)
	}

	p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(location, d), bytes.NewReader(data[100:]),
		"Content-Range",
		"bytes 100-299/300"),
		d, data)
	registrytest.WantError(t, "GET completed upload", p.Do("GET", location, nil), 404, "BLOB_UPLOAD_UNKNOWN")
}

func TestUploadRejectsWrongDigest(t *testing.T) {
	p, f := registrytest.NewPusher(t)
	data := randomBytes(1000)

	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		d := oci.FromBytes(algorithm, data)
		bad := append([]byte("oh no"), data...)
		registrytest.WantError(t, "POST", p.Do("POST", "/blobs/uploads/?digest="+d.String(), bytes.NewReader(bad)), 400,
			"DIGEST_INVALID")

		location := p.Start()
		registrytest.WantError(t, "PUT", p.Do("PUT", registrytest.WithDigest(location, d), bytes.NewReader(bad)), 400,
			"DIGEST_INVALID")
		registrytest.WantError(t, "PUT again", p.Do("PUT", registrytest.WithDigest(location, d), nil), 404,
			"BLOB_UPLOAD_UNKNOWN")

		location = p.Want(202, "PATCH", p.Start(), bytes.NewReader(bad)).Header.Get("Location")
		registrytest.WantError(t, "PATCH and PUT", p.Do("PUT", registrytest.WithDigest(location, d), nil), 400,
			"DIGEST_INVALID")

		p.CheckBlobMissing(d)
		p.CheckBlobMissing(oci.FromBytes(algorithm, bad))
	}

	registrytest.WantError(t, "missing digest", p.Do("PUT", p.Start(), bytes.NewReader(data)), 400, "DIGEST_INVALID")
	registrytest.WantError(t, "malformed digest",
		p.Do("POST", "/blobs/uploads/?digest=sha256:x", bytes.NewReader(data)), 400,
		"DIGEST_INVALID")
	registrytest.WantError(t, "unsupported algorithm", p.Do("POST", "/blobs/uploads/?digest-algorithm=md5", nil), 400,
		"DIGEST_INVALID")

	if got := f.Store.Usage().Uploads; got != 1 {
		t.Errorf("store has %d open uploads; want 1 (from the PUT without a digest)", got)
	}
}

func TestUploadCancellation(t *testing.T) {
	p, f := registrytest.NewPusher(t)
	location := p.Want(202, "PATCH", p.Start(), bytes.NewReader(randomBytes(100))).Header.Get("Location")

	p.Want(204, "DELETE", location, nil)
	for _, method := range []string{"GET", "PATCH", "DELETE"} {
		registrytest.WantError(t, method+" after DELETE", p.Do(method, location, nil), 404, "BLOB_UPLOAD_UNKNOWN")
	}
	if u := f.Store.Usage(); u.Uploads != 0 || u.UploadBytes != 0 {
		t.Errorf("store has %d uploads using %d bytes after DELETE; want none", u.Uploads, u.UploadBytes)
	}

	other := registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/other"}
	location = p.Start()
	registrytest.WantError(t, "GET upload through a different repository",
		other.Do("GET", strings.ReplaceAll(location, p.Repo, other.Repo), nil),
		404, "BLOB_UPLOAD_UNKNOWN")
}

func TestBlobMount(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	other := registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/other"}
	data := randomBytes(700)
	d := other.Blob(data).Digest
	p.CheckBlobMissing(d)

	for _, query := range []string{
		"&from=" + registrytest.HostedPrefix + "/none", "&from=x..y", "&from=library/nginx",
		"&from=unknown.example.com/x",
	} {
		got := p.Want(202, "POST", "/blobs/uploads/?mount="+d.String()+query, nil)
		p.Want(204, "DELETE", got.Header.Get("Location"), nil)
	}
	p.CheckBlobMissing(d)

	p.CheckBlobCreated(p.Want(201, "POST", "/blobs/uploads/?mount="+d.String()+"&from="+other.Repo, nil), d, data)
	p.Want(202, "DELETE", "/blobs/"+d.String(), nil)
	p.CheckBlobMissing(d)
	other.Want(200, "GET", "/blobs/"+d.String(), nil) // the source repository still contains the blob

	p.CheckBlobCreated(p.Want(201, "POST", "/blobs/uploads/?mount="+d.String()+"&from="+other.Repo+"&origin=x", nil),
		d, data)
	third := registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/third"}
	third.CheckBlobCreated(third.Want(201, "POST", "/blobs/uploads/?mount="+d.String(), nil), d, data)

	missing := oci.FromBytes(oci.SHA256, randomBytes(3))
	location := third.Want(202, "POST", "/blobs/uploads/?mount="+missing.String(), nil).Header.Get("Location")
	third.CheckBlobCreated(third.Want(201, "PUT", registrytest.WithDigest(location, d), bytes.NewReader(data)), d, data)
}

func TestPushRequiresHostedRepository(t *testing.T) {
	p, f := registrytest.NewPusher(t)
	f.AddImage("docker.io", "library/app", "1")

	for _, request := range []string{
		"POST /v2/library/app/blobs/uploads/", "POST /v2/app/blobs/uploads/",
		"POST /v2/quay.io/team/app/blobs/uploads/",
		"POST /v2/unknown.example.com/x/blobs/uploads/", "POST /v2/team/app/blobs/uploads/?ns=quay.io",
		"PATCH /v2/library/app/blobs/uploads/aaaaaaaaaaaaaaaaaaaaaaaaaa", "PUT /v2/library/app/manifests/1",
		"DELETE /v2/library/app/manifests/1", "DELETE /v2/library/app/blobs/" + registrytest.UnknownDigest,
	} {
		method, path, _ := strings.Cut(request, " ")
		got := p.Do(method, path, strings.NewReader("x"))
		registrytest.WantError(t, request, got, 403, "DENIED")
		if !strings.Contains(got.Body, registrytest.HostedPrefix) {
			t.Errorf("%s: body = %s; want it to mention the hosted prefix", request, got.Body)
		}
	}

	for request, status := range map[string]int{
		"PUT /v2/":                           404,
		"POST /v2/x":                         404,
		"POST /v2/farm.internal/a/tags/list": 405,
		"PUT /v2/farm.internal/a/blobs/" + registrytest.UnknownDigest:       405,
		"POST /v2/farm.internal/a/blobs/uploads/aaaaaaaaaaaaaaaaaaaaaaaaaa": 405,
		"POST /v2/farm.internal/../x/blobs/uploads/":                        400,
		"POST /v2/farm.internal/A/blobs/uploads/":                           400,
		"POST /v2/farm.internal/a//blobs/uploads/":                          400,
		"POST /v2/farm.internal/a/blobs/uploads//":                          400,
		"OPTIONS /v2/farm.internal/a/manifests/1":                           405,
	} {
		method, path, _ := strings.Cut(request, " ")
		if got := p.Do(method, path, nil); got.Status != status {
			t.Errorf("request %s returned status %d and body %s; want status %d", request, got.Status, got.Body, status)
		}
	}

	registrytest.WantError(t, "cross-site browser request",
		p.Do("POST", "/blobs/uploads/", nil, "Sec-Fetch-Site", "cross-site"), 403,
		"DENIED")
	p.Want(200, "GET", "/v2/library/app/manifests/1", nil)
}

func TestPushWithNamespaceParameter(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	p.Repo = "team/app"
	p.Query = "?ns=" + registrytest.HostedPrefix
	data := randomBytes(100)
	d := oci.FromBytes(oci.SHA256, data)

	location := p.Start()
	if !strings.HasPrefix(location, "/v2/team/app/blobs/uploads/") || !strings.HasSuffix(location, p.Query) {
		t.Errorf("upload Location = %s; want it to preserve the request's repository name and ns parameter", location)
	}

	location = p.Want(202, "PATCH", location, bytes.NewReader(data)).Header.Get("Location")
	p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(location, d), nil), d, data)
	other := registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/team/app"}
	other.Want(200, "GET", "/blobs/"+d.String(), nil)
}

func TestCatalogListsHostedRepositories(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	if got := p.Want(200, "GET", "/v2/_catalog", nil).Body; got != `{"repositories":[]}` {
		t.Errorf("GET _catalog before any push = %s; want an empty list", got)
	}

	for _, name := range []string{"c", "a/b", "b"} {
		registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/" + name}.Blob([]byte(name))
	}
	all := p.Want(200, "GET", "/v2/_catalog", nil).Body
	if all != `{"repositories":["farm.internal/a/b","farm.internal/b","farm.internal/c"]}` {
		t.Errorf("GET _catalog = %s; want all 3 repositories in sorted order", all)
	}

	got := p.Want(200, "GET", "/v2/_catalog?n=2", nil)
	next, _, _ := strings.Cut(strings.TrimPrefix(got.Header.Get("Link"), "<"), ">")
	got = p.Want(200, "GET", next, nil)
	if got.Body != `{"repositories":["farm.internal/c"]}` || got.Header.Get("Link") != "" {
		t.Errorf("second page = %s, headers %v; want only farm.internal/c and no Link header", got.Body, got.Header)
	}

	if got := p.Want(200, "GET", "/v2/_catalog?n=0", nil).Body; got != `{"repositories":[]}` {
		t.Errorf("GET _catalog?n=0 = %s; want an empty list", got)
	}
	registrytest.WantError(t, "invalid page size", p.Do("GET", "/v2/_catalog?n=x", nil), 400,
		"PAGINATION_NUMBER_INVALID")
}
