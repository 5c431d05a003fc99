package hub_test

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A pull follows the same steps as on Docker Hub: an authentication challenge, a token request, and a CDN redirect for
// each blob. The statistics count every step.
func TestPullUsesTokenAuthAndCDNRedirects(t *testing.T) {
	h := startHub(t, hub.Config{})
	image := addRandomImage(t, h, "library/app", "1", 200_000, 100_000)
	c := newClient(t, h)

	r := c.wantStatus(c.do("GET", "/v2/"), 401)
	want := fmt.Sprintf(`Bearer realm="%s",service="registry.docker.io"`, h.TokenURL())
	if got := r.header.Get("WWW-Authenticate"); got != want {
		t.Errorf("GET /v2/: WWW-Authenticate = %s; want %s", got, want)
	}

	r = c.wantStatus(c.do("GET", "/v2/library/app/manifests/1"), 401)
	if got := r.header.Get("WWW-Authenticate"); got != want+`,scope="repository:library/app:pull"` {
		t.Errorf("GET manifest: WWW-Authenticate = %s; want a Bearer challenge with the repository's pull scope", got)
	}

	c.login("", "", "repository:library/app:pull")
	c.wantStatus(c.do("HEAD", "/v2/library/app/manifests/1"), 200)
	r = c.wantStatus(c.do("GET", "/v2/library/app/manifests/1"), 200)
	if !bytes.Equal(r.body, image.Raw) || r.header.Get("Docker-Content-Digest") != image.Digest.String() ||
		r.header.Get("Content-Type") != image.MediaType {
		t.Errorf("GET manifest = %q with headers %v; want %q with matching digest and media type headers",
			r.body, r.header, image.Raw)
	}

	for _, b := range image.Blobs() {
		r = c.wantStatus(c.do("GET", "/v2/library/app/blobs/"+b.Digest.String()), 200)
		if !bytes.Equal(r.body, readBlob(t, b)) {
			t.Errorf("GET blob %s returned corrupt data", b.Digest)
		}
		if got := r.header.Get("Docker-Content-Digest"); got != "" {
			t.Errorf("CDN response has Docker-Content-Digest %s; want no such header", got)
		}
	}

	r = c.wantStatus(c.do("HEAD", "/v2/library/app/blobs/"+image.Layers[0].Digest.String()), 200)
	if r.header.Get("Content-Length") != "200000" {
		t.Errorf("HEAD blob: Content-Length = %s; want 200000", r.header.Get("Content-Length"))
	}

	s := h.Stats()
	layer := s.Blobs[image.Layers[0].Digest.String()]
	if layer != (hub.BlobStats{Gets: 1, Heads: 1, Bytes: 200_000}) {
		t.Errorf("layer stats = %+v; want 1 GET, 1 HEAD and 200000 bytes", layer)
	}
	if m := s.Manifests["library/app:1"]; m != (hub.ManifestStats{Gets: 1, Heads: 1}) {
		t.Errorf("manifest stats = %+v; want 1 GET and 1 HEAD", m)
	}

	if s.Redirects != 3 || s.TokenRequests != 1 || s.Challenges != 2 {
		t.Errorf("Stats() reports %d redirects, %d token requests and %d challenges; want 3, 1 and 2",
			s.Redirects, s.TokenRequests, s.Challenges)
	}
	if s.BlobBytes != 300_000+image.Config.Size {
		t.Errorf("Stats().BlobBytes = %d; want %d", s.BlobBytes, 300_000+image.Config.Size)
	}
	overhead := s.SocketBytes - s.BlobBytes
	if overhead < 1000 || overhead > 20_000 || s.Sockets["cdn"] <= s.BlobBytes {
		t.Errorf("sent %d bytes (by endpoint: %v) for %d blob bytes; want 1-20 KB of overhead and blobs via the CDN",
			s.SocketBytes, s.Sockets, s.BlobBytes)
	}

	h.Reset()
	if s := h.Stats(); s.SocketBytes != 0 || len(s.Blobs) != 0 || s.Redirects != 0 {
		t.Errorf("Stats() after Reset = %+v; want all counters to be zero", s)
	}
}

func TestPrivateRepoRequiresAuthorizedUser(t *testing.T) {
	h := startHub(t, hub.Config{
		Users:   map[string]string{"ann": "secret", "bob": "word"},
		Private: map[string][]string{"team/app": {"ann"}},
	})
	addRandomImage(t, h, "team/app", "1", 5000)
	c := newClient(t, h)
	const scope = "repository:team/app:pull"
	const path = "/v2/team/app/manifests/1"

	for _, tt := range []struct {
		user, password string
		status         int
	}{{"", "", 401}, {"bob", "word", 401}, {"ann", "secret", 200}} {
		c.login(tt.user, tt.password, scope)
		r := c.wantStatus(c.do("GET", path), tt.status)
		if tt.status == 401 && !strings.Contains(r.header.Get("WWW-Authenticate"), `error="insufficient_scope"`) {
			t.Errorf("challenge for user %q = %q; want insufficient_scope", tt.user, r.header.Get("WWW-Authenticate"))
		}
	}

	req, err := http.NewRequestWithContext(t.Context(), "GET", h.TokenURL()+"?scope="+scope, nil)
	if err != nil {
		t.Fatal(err)
	}
	req.SetBasicAuth("ann", "wrong")

	resp, err := c.http.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	_ = resp.Body.Close()
	if resp.StatusCode != 401 {
		t.Errorf("GET /token with an incorrect password = %s; want 401", resp.Status)
	}
}

func TestTokensAndRedirectsExpire(t *testing.T) {
	getLayer := func(cfg hub.Config, status int) (*client, reply) {
		h := startHub(t, cfg)
		image := addRandomImage(t, h, "library/app", "1", 5000)
		c := newPullClient(t, h, "library/app")
		c.http.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
		return c, c.wantStatus(c.do("GET", "/v2/library/app/blobs/"+image.Layers[0].Digest.String()), status)
	}

	c, redirect := getLayer(hub.Config{RedirectTTL: time.Nanosecond}, 307)
	expired := redirect.header.Get("Location")
	_, redirect = getLayer(hub.Config{}, 307)
	valid := redirect.header.Get("Location")

	_, r := getLayer(hub.Config{TokenTTL: time.Nanosecond}, 401)
	if !strings.Contains(r.header.Get("WWW-Authenticate"), "invalid_token") {
		t.Errorf("challenge for an expired token = %q; want invalid_token", r.header.Get("WWW-Authenticate"))
	}

	for name, target := range map[string]string{
		"expired":  expired,
		"tampered": strings.Replace(valid, "repo=library", "repo=librarz", 1),
	} {
		resp, err := c.http.Get(target)
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
		if resp.StatusCode != 403 {
			t.Errorf("GET %s CDN URL = %s; want 403", name, resp.Status)
		}
	}
}

func TestPullLimitIgnoresHeadRequests(t *testing.T) {
	h := startHub(t, hub.Config{PullLimit: 2, PullWindow: time.Hour})
	addRandomImage(t, h, "library/app", "1", 5000)
	c := newPullClient(t, h, "library/app")
	const path = "/v2/library/app/manifests/1"

	for range 5 {
		r := c.wantStatus(c.do("HEAD", path), 200)
		if got := r.header.Get("Ratelimit-Remaining"); got != "2;w=3600" {
			t.Fatalf("Ratelimit-Remaining after HEAD = %q; want 2;w=3600", got)
		}
	}

	c.wantStatus(c.do("GET", path), 200)
	r := c.wantStatus(c.do("GET", path), 200)
	remaining := r.header.Get("Ratelimit-Remaining")
	if remaining != "0;w=3600" || r.header.Get("Ratelimit-Limit") != "2;w=3600" ||
		r.header.Get("Docker-Ratelimit-Source") != "127.0.0.1" {
		t.Errorf("second GET returned headers %v; want 0 of 2 pulls remaining for 127.0.0.1", r.header)
	}

	r = c.wantStatus(c.do("GET", path), 429)
	if r.header.Get("Retry-After") != "" || !bytes.Contains(r.body, []byte("TOOMANYREQUESTS")) {
		t.Errorf("third GET returned headers %v, body %s; want TOOMANYREQUESTS without Retry-After", r.header, r.body)
	}
	c.wantStatus(c.do("HEAD", path), 200)

	h.Reset()
	c.wantStatus(c.do("GET", path), 200)
}

func TestListenerCanBeSharedByAllEndpoints(t *testing.T) {
	h := startHub(t, hub.Config{AuthListen: hub.Same, CDNListen: hub.Same})
	image := addRandomImage(t, h, "library/app", "1", 50_000)
	if !strings.HasPrefix(h.TokenURL(), h.URL()) || h.CDNURL() != h.URL() {
		t.Errorf("URL() = %s, TokenURL() = %s, CDNURL() = %s; want the same host", h.URL(), h.TokenURL(), h.CDNURL())
	}

	c := newPullClient(t, h, "library/app")
	raw := readBlob(t, image.Layers[0])
	r := c.wantStatus(
		c.do("GET", "/v2/library/app/blobs/"+image.Layers[0].Digest.String(), "Range", "bytes=100-299"), 206)
	if !bytes.Equal(r.body, raw[100:300]) || r.header.Get("Content-Range") != "bytes 100-299/50000" {
		t.Errorf("range GET returned Content-Range %q and %d bytes; want bytes 100-299 of the 50000-byte blob",
			r.header.Get("Content-Range"), len(r.body))
	}
	if got := h.Stats().Blobs[image.Layers[0].Digest.String()]; got.Ranges != 1 || got.Bytes != 200 {
		t.Errorf("layer stats = %+v; want 1 range request and 200 bytes", got)
	}
}

func TestPushSucceedsWithAuthDisabled(t *testing.T) {
	h := startHub(t, hub.Config{AuthOff: true, NoRedirect: true})
	dir := t.TempDir()
	image, err := images.Random(dir, 3, 50_000, 60_000)
	if err != nil {
		t.Fatal(err)
	}
	artifact, err := images.Artifact(dir, image, "application/vnd.test.sbom", "text/plain", []byte("what is in it"))
	if err != nil {
		t.Fatal(err)
	}

	for _, push := range []struct {
		image *images.Image
		tag   string
	}{{image, "v1"}, {artifact, ""}} {
		if err := images.Push(t.Context(), push.image, h.URL(), "org/tool", push.tag, images.Auth{}); err != nil {
			t.Fatal(err)
		}
	}

	c := newClient(t, h)
	if r := c.wantStatus(c.do("GET", "/v2/org/tool/manifests/v1"), 200); !bytes.Equal(r.body, image.Raw) {
		t.Errorf("GET pushed manifest = %q; want %q", r.body, image.Raw)
	}

	r := c.wantStatus(c.do("GET", "/v2/org/tool/blobs/"+image.Layers[1].Digest.String()), 200)
	if !bytes.Equal(r.body, readBlob(t, image.Layers[1])) {
		t.Error("downloaded blob differs from the pushed blob")
	}

	r = c.wantStatus(
		c.do("GET", "/v2/org/tool/referrers/"+image.Digest.String()+"?artifactType=application/vnd.test.sbom"), 200)
	if !bytes.Contains(r.body, []byte(artifact.Digest)) || r.header.Get("OCI-Filters-Applied") != "artifactType" {
		t.Errorf("GET referrers = %s with headers %v; want artifact %s and an OCI-Filters-Applied header",
			r.body, r.header, artifact.Digest)
	}

	r = c.wantStatus(c.do("GET", "/v2/org/tool/referrers/"+image.Digest.String()+"?artifactType=text/other"), 200)
	if bytes.Contains(r.body, []byte(artifact.Digest)) {
		t.Errorf("GET referrers with a different artifactType = %s; want an empty list", r.body)
	}

	c.wantStatus(c.do("GET", "/v2/org/tool/manifests/v2"), 404)
	c.wantStatus(c.do("GET", "/v2/org/other/blobs/"+image.Layers[1].Digest.String()), 404)
}

// Pushed blobs are stored in Config.Dir. Failed uploads, incomplete uploads and cross-repository mounts leave no files
// there after Close.
func TestPushStoresBlobsOnDisk(t *testing.T) {
	dir := t.TempDir()
	h := startHub(t, hub.Config{AuthOff: true, Dir: dir + "/hub"})
	image := addRandomImage(t, h, "library/other", "1", 5000)
	pushed, err := images.Random(dir, 5, 3<<20)
	if err != nil {
		t.Fatal(err)
	}

	if err := images.Push(t.Context(), pushed, h.URL(), "library/app", "1", images.Auth{}); err != nil {
		t.Fatal(err)
	}

	c := newClient(t, h)
	layer := pushed.Layers[0]
	r := c.wantStatus(c.do("GET", "/v2/library/app/blobs/"+layer.Digest.String()), 200)
	if !bytes.Equal(r.body, readBlob(t, layer)) {
		t.Error("downloaded blob differs from the pushed blob")
	}

	session := c.wantStatus(c.do("POST", "/v2/library/app/blobs/uploads/"), 202).header.Get("Location")
	c.wantStatus(c.do("PUT", session+"?digest="+layer.Digest.String()), 400) // the empty body does not match the digest
	c.wantStatus(c.do("PUT", session+"?digest="+layer.Digest.String()), 404)
	c.wantStatus(c.do("POST", "/v2/library/app/blobs/uploads/"), 202) // this upload is never completed

	mount := "/v2/library/app/blobs/uploads/?from=library/other&mount=" + image.Layers[0].Digest.String()
	c.wantStatus(c.do("POST", mount), 201)

	if err := h.Close(); err != nil {
		t.Fatal(err)
	}
	files, err := os.ReadDir(dir + "/hub")
	if err != nil || len(files) != 2 {
		t.Errorf("storage directory after Close contains %v (read error: %v); want only the layer and config",
			files, err)
	}
}

func TestPushRequiresCredentials(t *testing.T) {
	h := startHub(t, hub.Config{Users: map[string]string{"ann": "secret"}})
	image, err := images.Random(t.TempDir(), 3, 50_000)
	if err != nil {
		t.Fatal(err)
	}

	err = images.Push(t.Context(), image, h.URL(), "ann/app", "1", images.Auth{})
	if err == nil || !strings.Contains(err.Error(), "401 Unauthorized") {
		t.Errorf("anonymous Push() = %v; want a 401 error", err)
	}

	err = images.Push(t.Context(), image, h.URL(), "ann/app", "1", images.Auth{User: "ann", Password: "secret"})
	if err != nil {
		t.Error(err)
	}
}

func TestTagListPagination(t *testing.T) {
	h := startHub(t, hub.Config{AuthOff: true, NoReferrersAPI: true})
	for _, tag := range []string{"c", "a", "d", "b"} {
		if _, err := h.PutManifest("org/tool", tag, "application/json", []byte("{}")); err != nil {
			t.Fatal(err)
		}
	}
	c := newClient(t, h)

	r := c.wantStatus(c.do("GET", "/v2/org/tool/tags/list?n=3"), 200)
	if string(r.body) != `{"name":"org/tool","tags":["a","b","c"]}`+"\n" ||
		r.header.Get("Link") != `</v2/org/tool/tags/list?last=c&n=3>; rel="next"` {
		t.Errorf("first page = %s with Link %q; want tags [a b c] and a next-page link", r.body, r.header.Get("Link"))
	}

	r = c.wantStatus(c.do("GET", "/v2/org/tool/tags/list?last=c&n=3"), 200)
	if string(r.body) != `{"name":"org/tool","tags":["d"]}`+"\n" || r.header.Get("Link") != "" {
		t.Errorf("last page = %s with Link %q; want tags [d] and no link", r.body, r.header.Get("Link"))
	}

	c.wantStatus(c.do("GET", "/v2/org/none/tags/list"), 404)
	c.wantStatus(c.do("GET", "/v2/org/tool/referrers/sha256:"+strings.Repeat("0", 64)), 404)
}

func TestRateLimitAppliesAcrossDownloads(t *testing.T) {
	const rate = 20 << 20
	const size = 8 << 20
	h := startHub(t, hub.Config{AuthOff: true, Rate: rate})
	image := addRandomImage(t, h, "library/app", "1", size/2, size/4, size/4)

	begin := time.Now()
	done := make(chan reply, 3)
	for _, l := range image.Layers {
		go func() { done <- newClient(t, h).do("GET", "/v2/library/app/blobs/"+l.Digest.String()) }()
	}
	for range image.Layers {
		if r := <-done; r.err != nil || r.status != 200 {
			t.Fatalf("GET blob = %d, %v; want 200, nil", r.status, r.err)
		}
	}

	took := time.Since(begin).Seconds()
	want := float64(size) / rate
	if took < want {
		t.Errorf("downloading %d bytes took %.3fs; want at least %.3fs at %d bytes/s", size, took, want, rate)
	}
	t.Logf("downloads took %.3f times the theoretical minimum time", took/want)

	h.SetRate(1) // the download times out unless SetRate(0) removes this limit
	h.SetRate(0)
	c := newClient(t, h)
	c.wantStatus(c.do("GET", "/v2/library/app/blobs/"+image.Layers[0].Digest.String()), 200)
}

// With TLS enabled, the registry, token service and CDN all serve HTTPS. Injected faults can truncate or stall a
// download over HTTP/2 as well.
func TestPullsAndFaultInjectionWorkOverTLS(t *testing.T) {
	config, ca, err := hub.SelfSigned("127.0.0.1", "registry-1.docker.io")
	if err != nil {
		t.Fatal(err)
	}
	h := startHub(t, hub.Config{TLS: config})
	image := addRandomImage(t, h, "library/app", "1", 3<<20)

	c := newClient(t, h)
	transport := c.http.Transport.(*http.Transport)
	transport.TLSClientConfig = clientTLSConfig(t, ca)
	transport.ForceAttemptHTTP2 = true

	c.login("", "", "repository:library/app:pull")
	r := c.wantStatus(c.do("GET", "/v2/library/app/blobs/"+image.Layers[0].Digest.String()), 200)
	if !bytes.Equal(r.body, readBlob(t, image.Layers[0])) {
		t.Error("GET blob over TLS returned corrupt data")
	}
	if r.proto != "HTTP/2.0" {
		t.Errorf("GET blob over TLS used %s; want HTTP/2.0", r.proto)
	}
	if s := h.Stats(); s.SocketBytes < 3<<20 {
		t.Errorf("Stats().SocketBytes = %d; want at least the blob size of 3 MiB", s.SocketBytes)
	}

	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.CutAt, At: 1 << 20, Count: 1})
	r = c.do("GET", "/v2/library/app/blobs/"+image.Layers[0].Digest.String())
	if r.err == nil || len(r.body) != 1<<20 {
		t.Errorf("GET over HTTP/2 with a CutAt fault = %d bytes, %v; want 1 MiB and an error", len(r.body), r.err)
	}

	sent := h.Stats().BlobBytes
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.HangAt, At: 2 << 20, Count: 1})
	result := make(chan reply, 1)
	go func() { result <- c.do("GET", "/v2/library/app/blobs/"+image.Layers[0].Digest.String()) }()
	waitFor(t, func() bool { return h.Stats().Faulted == 2 && h.Stats().BlobBytes >= sent+2<<20 })

	if err := h.Close(); err != nil {
		t.Error(err)
	}
	if r := <-result; r.err == nil {
		t.Errorf("stalled download completed with %d bytes after Close; want an error", len(r.body))
	}
}

func TestStartAndAddFaultRejectInvalidInput(t *testing.T) {
	_, err := hub.Start(hub.Config{Backend: "ftp://x", Rate: -1, Private: map[string][]string{"a/b": {"nobody"}}})
	for _, part := range []string{"Backend", "Rate", "nobody"} {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("Start() with an invalid config = %v; want an error that mentions %q", err, part)
		}
	}

	first := startHub(t, hub.Config{})
	_, err = hub.Start(hub.Config{Listen: first.Host()})
	if err == nil || !strings.Contains(err.Error(), first.Host()) {
		t.Errorf("Start() on a port that is in use = %v; want an error that includes the address", err)
	}

	if _, err := first.AddFault(hub.Fault{Do: "nonsense"}); err == nil {
		t.Error("AddFault() with an unknown effect succeeded; want an error")
	}
}
