package upstream_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

func TestClientCachesAuthChallengeAndRedirect(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 3<<20)
	other, _ := putManifest(t, h, "library/other", "1")
	c := client(t, h.URL(), nil)

	got, err := fetch(t.Context(), c, d, 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "blob", got, data)
	first := h.Stats()
	if first.Challenges != 1 || first.TokenRequests != 1 || first.Redirects != 1 {
		t.Errorf("first download needed %d challenges, %d tokens and %d redirects; want 1 of each",
			first.Challenges, first.TokenRequests, first.Redirects)
	}

	if got, err = fetch(t.Context(), c, d, 1<<20, 100); err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "range", got, data[1<<20:][:100])

	if _, _, _, err := c.Manifest(t.Context(), "library/other", other.String(), nil); err != nil {
		t.Fatal(err)
	}
	last := h.Stats()
	if last.Challenges != 1 || last.TokenRequests != 2 || last.Redirects != 1 {
		t.Errorf("all three downloads needed %d challenges, %d tokens and %d redirects; "+
			"want 1, 2 (one token per repository) and 1",
			last.Challenges, last.TokenRequests, last.Redirects)
	}

	s := c.Stats()
	const want = 7 // The blob needs 4 requests (challenge, token, redirect, data), the range 1 and the manifest 2.
	if s.Requests != want || s.Bytes < int64(len(data)+100) {
		t.Errorf("Stats = %+v; want %d requests, at least %d bytes", s, want, len(data)+100)
	}
}

func TestTokenSharedByParallelRequests(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 1000)
	c := client(t, h.URL(), nil)
	if err := c.Ping(t.Context()); err != nil {
		t.Fatal(err)
	}

	h.MustFault(hub.Fault{Kind: hub.Token, Do: hub.Delay, Wait: 100 * time.Millisecond})
	var all sync.WaitGroup
	for range 16 {
		all.Go(func() {
			if got, err := fetch(t.Context(), c, d, 0, -1); err != nil || len(got) != len(data) {
				t.Errorf("parallel download returned %d bytes, %v; want %d bytes and no error",
					len(got), err, len(data))
			}
		})
	}
	all.Wait()

	if s := h.Stats(); s.TokenRequests != 1 || s.Challenges != 1 {
		t.Errorf("Ping and 16 downloads needed %d tokens and %d challenges; want 1 of each",
			s.TokenRequests, s.Challenges)
	}
}

func TestTokenRenewedAfterRevocation(t *testing.T) {
	h := startHub(t, hub.Config{NoRedirect: true})
	d, data := putBlob(t, h, repo, 1000)
	c := client(t, h.URL(), nil)

	for range 3 {
		got, err := fetch(t.Context(), c, d, 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		checkBytes(t, "blob", got, data)
		h.RevokeTokens()
	}

	if n := h.Stats().TokenRequests; n != 3 {
		t.Errorf("client sent %d token requests for 3 downloads with revocations in between; want 3", n)
	}
}

func TestCredentialsRequiredForPrivateRepo(t *testing.T) {
	h := startHub(t, hub.Config{
		Users:   map[string]string{"ann": "open sesame", "bob": "b"},
		Private: map[string][]string{repo: {"ann"}},
	})
	d, data := putBlob(t, h, repo, 1000)
	clientFor := func(name, password string) *upstream.Client {
		return client(t, h.URL(), func(cfg *upstream.Config) {
			cfg.Username, cfg.Password = name, upstream.Secret(password)
		})
	}

	got, err := fetch(t.Context(), clientFor("ann", "open sesame"), d, 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "blob", got, data)

	for who, c := range map[string]*upstream.Client{
		"anonymous user":            clientFor("", ""),
		"ann with a wrong password": clientFor("ann", "x"),
		"user without access":       clientFor("bob", "b"),
	} {
		_, err := fetch(t.Context(), c, d, 0, -1)
		if !errors.Is(err, oci.ErrUnauthorized) && !errors.Is(err, oci.ErrDenied) {
			t.Errorf("download as %s returned %v; want ErrUnauthorized or ErrDenied", who, err)
		}
	}
}

func TestRedirectRenewedAfterExpiry(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 1000)
	c := client(t, h.URL(), nil)
	// expireCached makes the CDN reject the client's cached redirect target, as if the signed URL had expired.
	expireCached := func() {
		h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusForbidden, Count: 1})
	}

	for range 2 {
		got, err := fetch(t.Context(), c, d, 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		checkBytes(t, "blob", got, data)
		expireCached()
	}

	h.MustFault(hub.Fault{Kind: hub.Redirect, Do: hub.Expired, Count: 1})
	if _, err := fetch(t.Context(), c, d, 0, -1); err != nil {
		t.Errorf("download after a redirect to an expired URL returned %v; want success", err)
	}
	if n := h.Stats().Redirects; n != 4 {
		t.Errorf("registry sent %d redirects for 3 downloads; want 4 (1 per download, plus 1 to an expired URL)", n)
	}

	h.MustFault(hub.Fault{Kind: hub.Redirect, Do: hub.Expired})
	expireCached()
	if _, err := fetch(t.Context(), c, d, 0, -1); !errors.Is(err, oci.ErrUnavailable) || errors.Is(err, oci.ErrDenied) {
		t.Errorf("download when all redirects have expired returned %v; want ErrUnavailable", err)
	}
}

// A truncated download resumes where it stopped, so the upstream sends each byte only once (P3).
func TestStreamResumesAtExactOffset(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 3<<20)
	c := client(t, h.URL(), nil)

	for _, at := range []int64{0, 1, 1 << 20, 3<<20 - 1} {
		h.Reset()
		h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.CutAt, At: at, Count: 1})
		s, err := c.Stream(t.Context(), repo, d, 0, -1)
		if err != nil {
			t.Fatal(err)
		}

		got, err := io.ReadAll(s)
		_ = s.Close()
		if err != nil {
			t.Fatal(err)
		}
		checkBytes(t, "stream", got, data)
		if n := h.Stats().Faulted; n != 1 {
			t.Errorf("upstream truncated %d responses at byte %d; want 1", n, at)
		}

		sent := h.Stats().Blobs[d.String()]
		if sent.Bytes != int64(len(data)) || s.Size() != int64(len(data)) {
			t.Errorf("truncation at byte %d: upstream sent %d bytes and Size() = %d; want %d for both",
				at, sent.Bytes, s.Size(), len(data))
		}
	}

	part, err := c.Stream(t.Context(), repo, d, 1000, 5000)
	if err != nil {
		t.Fatal(err)
	}
	defer part.Close()

	got, err := io.ReadAll(part)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "range download", got, data[1000:6000])
}

func TestStreamWithoutRangeSupport(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 1<<20)
	c := client(t, h.URL(), nil)
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.NoRange})

	tail, err := c.Stream(t.Context(), repo, d, 1000, 10)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(tail); err != nil || !bytes.Equal(got, data[1000:]) || tail.End() != int64(len(data)) {
		t.Errorf("stream returned %d bytes (error: %v) and ends at offset %d; want the blob from offset 1000",
			len(got), err, tail.End())
	}
	_ = tail.Close()
	if got := c.Stats().Reread; got != 1000 {
		t.Errorf("Stats().Reread = %d; want 1000, the number of bytes before the range", got)
	}

	s, err := c.Stream(t.Context(), repo, d, 0, 100)
	if err != nil {
		t.Fatal(err)
	}
	got, err := io.ReadAll(s)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "full response to a range request", got, data)
	if s.End() != int64(len(data)) {
		t.Errorf("End() = %d; want the blob size, %d", s.End(), len(data))
	}
	_ = s.Close()

	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.CutAt, At: 1000, Count: 1})
	s, err = c.Stream(t.Context(), repo, d, 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	got, err = io.ReadAll(s)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "download restarted after truncation", got, data)
	if got := c.Stats().Reread; got != 2000 {
		t.Errorf("Stats().Reread = %d; want 2000, including the 1000 bytes before the truncation", got)
	}
}

func TestRetryRecoversFromTransientErrors(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 1000)
	m, _ := putManifest(t, h, repo, "1")
	c := client(t, h.URL(), nil)

	for _, kind := range []hub.Kind{hub.Token, hub.Redirect, hub.Blob} {
		h.MustFault(hub.Fault{Kind: kind, Do: hub.Status, Status: 500, Count: 1})
	}
	got, err := fetch(t.Context(), c, d, 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "blob", got, data)

	h.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 503, Count: 3})
	if desc, _, err := c.Resolve(t.Context(), repo, "1", nil); err != nil || desc.Digest != m {
		t.Errorf("Resolve() after three 503 responses = %v, %v; want %s", desc, err, m)
	}
	if s := c.Stats(); s.Retries != 6 {
		t.Errorf("Stats().Retries = %d; want 6", s.Retries)
	}

	h.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 500})
	if _, _, err := c.Resolve(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("Resolve() with persistent 500 responses = %v; want ErrUnavailable", err)
	}
}

func TestManifestReturns429Immediately(t *testing.T) {
	h := startHub(t, hub.Config{PullLimit: 100})
	putManifest(t, h, repo, "1")
	c := client(t, h.URL(), nil)

	if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); err != nil {
		t.Fatal(err)
	}
	if limit := c.Stats().RateLimit; limit.Limit != 100 || limit.Remaining != 99 {
		t.Errorf("Stats().RateLimit = %+v; want 99 of 100 pulls remaining", limit)
	}

	// Only one request fails, so a client that wrongly waited and retried would return no error.
	h.MustFault(hub.Fault{
		Kind:   hub.Manifest,
		Do:     hub.Status,
		Status: http.StatusTooManyRequests,
		Wait:   time.Minute,
		Count:  1,
	})

	began := time.Now()
	_, _, _, err := c.Manifest(t.Context(), repo, "1", nil)
	limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
	if !ok || limit.RetryAfter != time.Minute {
		t.Fatalf("Manifest() with status 429 = %v; want TooManyRequestsError with RetryAfter 1m", err)
	}
	if took := time.Since(began); took >= time.Minute {
		t.Errorf("Manifest() with status 429 took %v; want less than 1m", took)
	}
}

// A client can be created during an upstream outage, and works once the upstream recovers (P3).
func TestNewSucceedsWhileUpstreamIsDown(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, _ := putBlob(t, h, repo, 1000)
	down := h.MustFault(hub.Fault{Do: hub.Refuse})

	c := client(t, h.URL(), nil)
	if err := c.Ping(t.Context()); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("Ping = %v; want ErrUnavailable", err)
	}

	if err := h.ClearFault(down); err != nil {
		t.Fatal(err)
	}
	if _, err := fetch(t.Context(), c, d, 0, -1); err != nil {
		t.Errorf("download after the upstream recovered returned %v; want success", err)
	}
}

func TestStatBlobAvoidsFullDownload(t *testing.T) {
	for name, cfg := range map[string]hub.Config{"with redirects": {}, "direct": {NoRedirect: true}} {
		h := startHub(t, cfg)
		d, data := putBlob(t, h, repo, 5<<20)
		c := client(t, h.URL(), nil)

		if size, err := c.StatBlob(t.Context(), repo, d); err != nil || size != int64(len(data)) {
			t.Errorf("%s: StatBlob = %d, %v; want %d", name, size, err, len(data))
		}

		h.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodHead, Do: hub.Status, Status: 405})
		if size, err := c.StatBlob(t.Context(), repo, d); err != nil || size != int64(len(data)) {
			t.Errorf("%s: StatBlob() without HEAD support = %d, %v; want %d", name, size, err, len(data))
		}
		if sent := h.Stats().BlobBytes; sent > 1 {
			t.Errorf("%s: upstream sent %d blob bytes; want at most 1", name, sent)
		}

		if _, err := c.StatBlob(t.Context(), repo, digestOf([]byte("other"))); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("%s: StatBlob of an unknown blob = %v; want ErrNotFound", name, err)
		}
	}
}

// Resolve uses HEAD, which does not count towards the pull limit. It falls back to GET if HEAD is rejected (P7).
func TestResolvePrefersHeadRequest(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, raw := putManifest(t, h, repo, "1")
	c := client(t, h.URL(), nil)

	desc, got, err := c.Resolve(t.Context(), repo, "1", nil)
	want := oci.Descriptor{MediaType: oci.MediaTypeOCIManifest, Digest: d, Size: int64(len(raw))}
	if err != nil ||
		got != nil || desc.Digest != want.Digest || desc.Size != want.Size || desc.MediaType != want.MediaType {
		t.Errorf("Resolve() = %+v, %d bytes, %v; want %+v and no body", desc, len(got), err, want)
	}
	if s := h.Stats(); s.ManifestGets != 0 {
		t.Errorf("Resolve() sent %d manifest GET requests; want 0", s.ManifestGets)
	}

	h.MustFault(hub.Fault{Kind: hub.Manifest, Method: http.MethodHead, Do: hub.Status, Status: 405})
	desc, got, err = c.Resolve(t.Context(), repo, "1", nil)
	if err != nil || desc.Digest != want.Digest || desc.Size != want.Size || desc.MediaType != want.MediaType {
		t.Errorf("Resolve() without HEAD support = %+v, %v; want %+v", desc, err, want)
	}
	checkBytes(t, "manifest from the GET fallback", got, raw)

	if _, _, err := c.Resolve(t.Context(), repo, "2", nil); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Resolve(unknown tag) = %v; want ErrNotFound", err)
	}
	if _, _, err := c.Resolve(t.Context(), repo, "../2", nil); !errors.Is(err, oci.ErrTagInvalid) {
		t.Errorf("Resolve(invalid tag) = %v; want ErrTagInvalid", err)
	}
}

func TestTagsPagination(t *testing.T) {
	h := startHub(t, hub.Config{})
	for _, tag := range []string{"a", "b", "c"} {
		putManifest(t, h, repo, tag)
	}
	c := client(t, h.URL(), nil)

	raw, link, err := c.Tags(t.Context(), repo, 2, "")
	if err != nil || link == "" || !bytes.Contains(raw, []byte(`["a","b"]`)) {
		t.Fatalf("Tags(2, \"\") = %q, %q, %v; want tags a and b with a link to the next page", raw, link, err)
	}

	raw, link, err = c.Tags(t.Context(), repo, 2, "b")
	if err != nil || link != "" || !bytes.Contains(raw, []byte(`["c"]`)) {
		t.Errorf("Tags(2, b) = %q, %q, %v; want tag c and no link", raw, link, err)
	}
}

func TestStreamCancelReturnsContextError(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, _ := putBlob(t, h, repo, 1<<20)
	c := client(t, h.URL(), nil)

	ctx, cancel := context.WithCancel(t.Context())
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.HangAt, At: 1000})
	body, err := c.Stream(ctx, repo, d, 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	defer body.Close()

	time.AfterFunc(50*time.Millisecond, cancel)
	if _, err := io.ReadAll(body); !errors.Is(err, context.Canceled) || errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("ReadAll() after cancellation = %v; want context.Canceled without ErrUnavailable", err)
	}
	if s := c.Stats(); s.Failures != 0 {
		t.Errorf("Stats().Failures = %d after cancellation; want 0", s.Failures)
	}
}
