package hub_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
)

// setupFaultTest starts a Hub with a single-layer image. It returns the Hub, a client that can pull the image, and the
// layer's URL path and content.
func setupFaultTest(t *testing.T, cfg hub.Config) (h *hub.Hub, c *client, path string, raw []byte) {
	t.Helper()
	h = startHub(t, cfg)
	image := addRandomImage(t, h, "library/app", "1", 300_000)
	return h, newPullClient(t, h, "library/app"), "/v2/library/app/blobs/" + image.Layers[0].Digest.String(),
		readBlob(t, image.Layers[0])
}

const manifestPath = "/v2/library/app/manifests/1"

func TestFaultTruncatesDownloadButAllowsResume(t *testing.T) {
	for _, cfg := range []hub.Config{{}, {NoRedirect: true}} {
		h, c, path, raw := setupFaultTest(t, cfg)
		h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.CutAt, At: 123_456, Count: 1})

		r := c.do("GET", path)
		if r.err == nil || !bytes.Equal(r.body, raw[:123_456]) {
			t.Fatalf("GET with a CutAt fault = %d bytes, %v; want the first 123456 bytes and an error",
				len(r.body), r.err)
		}

		r = c.wantStatus(c.do("GET", path, "Range", "bytes=123456-"), 206)
		if !bytes.Equal(r.body, raw[123_456:]) {
			t.Errorf("resumed GET returned %d bytes that do not match the rest of the blob", len(r.body))
		}
	}
}

func TestFaultMatchesOnlyRangeRequests(t *testing.T) {
	h, c, path, _ := setupFaultTest(t, hub.Config{})
	h.MustFault(hub.Fault{Kind: hub.Blob, Ranged: true, Do: hub.Status, Status: 403})

	c.wantStatus(c.do("GET", path), 200)
	c.wantStatus(c.do("GET", path, "Range", "bytes=1-"), 403)
}

func TestFaultOffsetsAreRelativeToBlobStart(t *testing.T) {
	h, c, path, raw := setupFaultTest(t, hub.Config{})
	id := h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.FlipAt, At: 1000})
	corrupt := bytes.Clone(raw)
	corrupt[1000] ^= 0xff

	if r := c.wantStatus(c.do("GET", path), 200); !bytes.Equal(r.body, corrupt) {
		t.Error("GET returned unexpected data; want the blob with only byte 1000 inverted")
	}
	if r := c.wantStatus(c.do("GET", path, "Range", "bytes=900-1099"), 206); !bytes.Equal(r.body, corrupt[900:1100]) {
		t.Error("GET bytes=900-1099 returned unexpected data; want that range with only byte 1000 inverted")
	}
	if r := c.wantStatus(c.do("GET", path, "Range", "bytes=1001-"), 206); !bytes.Equal(r.body, raw[1001:]) {
		t.Error("GET bytes=1001- returned corrupt data; want intact data after the fault's offset")
	}

	if err := h.ClearFault(id); err != nil {
		t.Fatal(err)
	}
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.CutAt, At: 2000})
	if r := c.do("GET", path, "Range", "bytes=1500-"); r.err == nil || !bytes.Equal(r.body, raw[1500:2000]) {
		t.Errorf("GET bytes=1500- with a CutAt fault at offset 2000 = %d bytes, %v; want 500 bytes and an error",
			len(r.body), r.err)
	}
}

func TestFaultExpiresAfterConfiguredRequestCount(t *testing.T) {
	h, c, path, _ := setupFaultTest(t, hub.Config{})
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: 500, Count: 2})
	h.MustFault(hub.Fault{
		Kind:   hub.Manifest,
		Method: "GET",
		Do:     hub.Status,
		Status: 429,
		Wait:   7 * time.Second,
		Count:  1,
	})
	h.MustFault(hub.Fault{Kind: hub.Manifest, Method: "HEAD", Do: hub.Status, Status: 405})

	c.wantStatus(c.do("GET", path), 500)
	c.wantStatus(c.do("GET", path), 500)
	c.wantStatus(c.do("GET", path), 200)

	if r := c.wantStatus(c.do("GET", manifestPath), 429); r.header.Get("Retry-After") != "7" {
		t.Errorf("Retry-After = %q; want 7", r.header.Get("Retry-After"))
	}
	c.wantStatus(c.do("GET", manifestPath), 200)
	c.wantStatus(c.do("HEAD", manifestPath), 405)

	if got := h.Stats().Faulted; got != 4 {
		t.Errorf("registry injected faults into %d requests; want 4", got)
	}
}

func TestFaultsCorruptHeadersAndExpireRedirects(t *testing.T) {
	h, c, path, raw := setupFaultTest(t, hub.Config{})

	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.WrongLength, At: -10, Count: 1})
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.NoRange})
	if r := c.wantStatus(c.do("GET", path, "Range", "bytes=500-"), 200); !bytes.Equal(r.body, raw[:len(raw)-10]) {
		t.Errorf("GET with a WrongLength fault = %d bytes; want all but the last 10 of %d bytes", len(r.body), len(raw))
	}

	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.WrongLength, At: 10, Count: 1})
	r := c.wantStatus(c.do("GET", path), 200)
	if len(r.body) != len(raw)+10 || r.header.Get("Accept-Ranges") != "" {
		t.Errorf("GET with WrongLength and NoRange faults = %d bytes, Accept-Ranges %q; want %d bytes and no header",
			len(r.body), r.header.Get("Accept-Ranges"), len(raw)+10)
	}

	h.MustFault(hub.Fault{Kind: hub.Redirect, Do: hub.Expired, Count: 1})
	c.wantStatus(c.do("GET", path), 403)
	c.wantStatus(c.do("GET", path), 200)
}

func TestFaultsThrottleAndDelayResponses(t *testing.T) {
	h, c, path, _ := setupFaultTest(t, hub.Config{})
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Slow, Rate: 1_000_000, Count: 1})
	h.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: 100 * time.Millisecond})

	begin := time.Now()
	c.wantStatus(c.do("GET", path), 200)
	if took := time.Since(begin); took < 280*time.Millisecond {
		t.Errorf("downloading 300 KB at 1 MB/s took %v; want at least 280ms", took)
	}

	begin = time.Now()
	c.wantStatus(c.do("GET", manifestPath), 200)
	if took := time.Since(begin); took < 100*time.Millisecond {
		t.Errorf("GET manifest with a Delay fault took %v; want at least 100ms", took)
	}
}

// A request that an injected fault has blocked resumes when the fault is cleared. It fails if the client times out or
// the mock registry is closed first.
func TestFaultBlocksRequestUntilClearedOrAborted(t *testing.T) {
	h, c, path, raw := setupFaultTest(t, hub.Config{})

	id := h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.HangAt, At: 1000})
	result := make(chan reply, 1)
	go func() { result <- c.do("GET", path) }()
	waitFor(t, func() bool { return h.Stats().BlobBytes == 1000 })

	if err := h.ClearFault(id); err != nil {
		t.Fatal(err)
	}
	if r := <-result; r.err != nil || !bytes.Equal(r.body, raw) {
		t.Errorf("GET after clearing the HangAt fault = %d bytes, %v; want the complete blob", len(r.body), r.err)
	}

	h.MustFault(hub.Fault{Do: hub.Hang}) // with no Kind, the fault blocks all requests before authorization
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if r := c.doCtx(ctx, "GET", "/v2/"); !errors.Is(r.err, context.DeadlineExceeded) {
		t.Errorf("GET to a hanging registry returned status %d, error %v; want context.DeadlineExceeded",
			r.status, r.err)
	}

	before := h.Stats().Faulted
	go func() { result <- c.do("GET", manifestPath) }()
	waitFor(t, func() bool { return h.Stats().Faulted > before })

	if err := h.Close(); err != nil {
		t.Error(err)
	}
	if r := <-result; r.err == nil {
		t.Errorf("hanging request returned status %d after Close; want an error", r.status)
	}
}

func waitFor(t *testing.T, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(3 * time.Minute); !cond(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("condition was not met within 3 minutes")
		}
	}
}

// The mock registry can simulate an outage by resetting connections (hub.Down) or closing its port (hub.Refuse). Only
// the selected endpoint is affected, so the token service, for example, stays available.
func TestFaultsMakeEndpointUnreachable(t *testing.T) {
	h, c, path, _ := setupFaultTest(t, hub.Config{})
	for _, effect := range []hub.Effect{hub.Down, hub.Refuse} {
		c.wantStatus(c.do("GET", manifestPath), 200)

		id := h.MustFault(hub.Fault{Kind: hub.Manifest, Do: effect})
		r := c.do("GET", manifestPath)
		if r.err == nil || errors.Is(r.err, syscall.ECONNREFUSED) != (effect == hub.Refuse) {
			t.Errorf("GET with a %s fault = %d, %v; want a connection error (ECONNREFUSED only for refuse)",
				effect, r.status, r.err)
		}
		c.login("", "", "repository:library/app:pull") // the token service is still available

		if err := h.ClearFault(id); err != nil {
			t.Fatal(err)
		}
		c.wantStatus(c.do("GET", manifestPath), 200)
	}

	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Refuse})
	c.wantStatus(c.do("HEAD", path), 200)
	if r := c.do("GET", path); !errors.Is(r.err, syscall.ECONNREFUSED) {
		t.Errorf("GET blob with the CDN port closed returned status %d, error %v; want ECONNREFUSED", r.status, r.err)
	}
}

func TestAdminAPIManagesFaultsAndStats(t *testing.T) {
	h, c, path, raw := setupFaultTest(t, hub.Config{AdminListen: "127.0.0.1:0"})
	call := func(method, path, body string, want int) []byte {
		t.Helper()
		req, err := http.NewRequestWithContext(t.Context(), method, h.AdminURL()+path, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}

		resp, err := c.http.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = resp.Body.Close() }()

		var out bytes.Buffer
		_, _ = out.ReadFrom(resp.Body)
		if resp.StatusCode != want {
			t.Fatalf("%s %s = %s with body %q; want status %d", method, path, resp.Status, out.Bytes(), want)
		}
		return out.Bytes()
	}

	call("POST", "/hub/fault", `{"kind":"blob","do":"cut-at","at":10,"count":1}`, 200)
	call("POST", "/hub/fault", `{"kind":"token","do":"delay","wait":"1ms"}`, 200)
	call("POST", "/hub/fault", `{"do":"nonsense"}`, 400)
	call("POST", "/hub/fault", `{"do":"delay","wait":"soon"}`, 400)

	faults := string(call("GET", "/hub/fault", "", 200))
	if !strings.Contains(faults, `"id":"2","kind":"token","do":"delay","wait":"1ms"`) {
		t.Errorf("GET /hub/fault = %s; want the list to include the token delay fault with ID 2", faults)
	}
	if r := c.do("GET", path); len(r.body) != 10 {
		t.Errorf("GET of a blob that a fault truncates returned %d bytes; want 10", len(r.body))
	}

	call("DELETE", "/hub/fault", "", 204)
	if got := string(call("GET", "/hub/fault", "", 200)); got != "[]\n" {
		t.Errorf("GET /hub/fault after DELETE = %q; want an empty list", got)
	}

	h.SetRate(1) // the download times out unless the admin API raises this limit
	call("POST", "/hub/rate", `{"rate":100000000}`, 204)
	c.wantStatus(c.do("GET", path), 200)

	var s hub.Stats
	if err := json.Unmarshal(call("GET", "/hub/stats", "", 200), &s); err != nil {
		t.Fatal(err)
	}
	if want := int64(len(raw)) + 10; s.BlobBytes != want || s.SocketBytes <= want {
		t.Errorf("stats report %d blob bytes and %d bytes in total; want %d blob bytes and a larger total",
			s.BlobBytes, s.SocketBytes, want)
	}

	call("POST", "/hub/reset", "", 204)
	if got := h.Stats().BlobBytes; got != 0 {
		t.Errorf("Stats().BlobBytes after reset = %d; want 0", got)
	}
}

func FuzzFaultJSON(f *testing.F) {
	f.Add([]byte(`{"kind":"blob","do":"cut-at","at":10,"count":1}`))
	f.Add([]byte(`{"do":"delay","wait":"1.5s"}`))
	f.Fuzz(func(t *testing.T, raw []byte) {
		var first, second hub.Fault
		if json.Unmarshal(raw, &first) != nil || first.Validate() != nil {
			return
		}

		encoded, err := json.Marshal(first)
		if err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal(encoded, &second); err != nil || first != second {
			t.Errorf("JSON round trip of %s changed %+v to %+v (error %v); want no change", raw, first, second, err)
		}
	})
}
