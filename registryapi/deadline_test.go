package registryapi_test

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// withPipeServer runs test in a synctest bubble, against a server that listens on in-memory pipes.
func withPipeServer(t *testing.T, registry *registrytest.Memory, test func(t *testing.T, p *registrytest.Pipes)) {
	synctest.Test(t, func(t *testing.T) {
		if registry.Setup != nil {
			registry.Setup()
		}
		p := registrytest.NewPipes()
		server := registryapi.NewServer(registrytest.Config(),
			registrytest.NewHandler(t, registrytest.Config(), registry, nil), registrytest.DiscardLogger())
		done := make(chan error)
		go func() { done <- server.Serve(p) }()

		test(t, p)

		if err := server.Close(); err != nil {
			t.Errorf("Close: %v", err)
		}
		if err := <-done; !errors.Is(err, http.ErrServerClosed) {
			t.Errorf("Serve() = %v; want http.ErrServerClosed", err)
		}
	})
}

// get sends a GET request and returns after reading the response headers.
func get(t *testing.T, p *registrytest.Pipes, path string) (net.Conn, *http.Response) {
	t.Helper()
	conn := p.Dial()
	if _, err := io.WriteString(conn, "GET "+path+" HTTP/1.1\r\nHost: localhost\r\n\r\n"); err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReaderSize(conn, 16), nil)
	if err != nil {
		t.Fatalf("GET %s: %v", path, err)
	}
	return conn, resp
}

// stubBlob is a blob whose Ready and WriteRange methods call functions supplied by the test.
type stubBlob struct {
	size   int64
	ready  func(ctx context.Context) error
	write  func(ctx context.Context, w io.Writer) error
	closed chan struct{}
}

func (b *stubBlob) Size() int64  { return b.size }
func (b *stubBlob) Close() error { close(b.closed); return nil }
func (b *stubBlob) Ready(ctx context.Context, _ []mirror.Span) error {
	if b.ready == nil {
		return nil
	}
	return b.ready(ctx)
}

func (b *stubBlob) WriteRange(ctx context.Context, w io.Writer, _, _ int64) error {
	return b.write(ctx, w)
}

// withBlob returns a registry that serves b as its only blob, and the blob's URL path.
func withBlob(b *stubBlob) (*registrytest.Memory, string) {
	registry := registrytest.NewMemory()
	registry.Setup = func() { b.closed = make(chan struct{}) }
	d := registry.AddBlob(oci.Repository{Upstream: "docker.io", Path: "library/app"}, []byte("script")).Digest
	registry.Open = func([]byte) mirror.Blob { return b }
	return registry, "/v2/library/app/blobs/" + d.String()
}

func hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// If the registry hangs before the first byte, the client receives a 503 response within 10 seconds (P3).
func TestRegistryTimeoutReturns503(t *testing.T) {
	for name, path := range map[string]string{
		"manifest":  "/v2/library/app/manifests/1",
		"tags":      "/v2/library/app/tags/list",
		"blob":      "/v2/library/app/blobs/" + registrytest.UnknownDigest,
		"referrers": "/v2/library/app/referrers/" + registrytest.UnknownDigest,
	} {
		t.Run(name, func(t *testing.T) {
			registry := registrytest.NewMemory()
			registry.Fault = hang
			withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) { want503InTime(t, p, path) })
		})
	}

	for name, b := range map[string]*stubBlob{
		"Ready":      {size: 6, ready: hang},
		"WriteRange": {size: 6, write: func(ctx context.Context, _ io.Writer) error { return hang(ctx) }},
	} {
		t.Run(name, func(t *testing.T) {
			registry, path := withBlob(b)
			withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
				want503InTime(t, p, path)
				<-b.closed
			})
		})
	}
}

func want503InTime(t *testing.T, p *registrytest.Pipes, path string) {
	t.Helper()
	start := time.Now()
	conn, resp := get(t, p, path)
	defer func() { _ = conn.Close() }()
	took := time.Since(start)

	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != 503 ||
		took > 10*time.Second || err != nil || !strings.Contains(string(body), `"UNAVAILABLE"`) {
		t.Errorf("GET %s = %d after %v, body %q, error %v; want 503 within 10s", path, resp.StatusCode, took, body, err)
	}
	for _, name := range []string{"Etag", "Docker-Content-Digest", "Retry-After", "Accept-Ranges"} {
		if resp.Header.Get(name) != "" {
			t.Errorf("GET %s: 503 response has header %s: %s; want it omitted", path, name, resp.Header.Get(name))
		}
	}
}

func TestBlobHeadersAreSentBeforeBodyCompletes(t *testing.T) {
	b := &stubBlob{size: 6, write: func(ctx context.Context, w io.Writer) error {
		if _, err := io.WriteString(w, "s"); err != nil {
			return err
		}
		time.Sleep(25 * time.Second)
		_, err := io.WriteString(w, "cript")
		return err
	}}
	registry, path := withBlob(b)

	withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
		start := time.Now()
		conn, resp := get(t, p, path)
		defer func() { _ = conn.Close() }()
		if took := time.Since(start); took > time.Second || resp.StatusCode != 200 {
			t.Errorf("GET returned status %d after %v; want 200 within 1s", resp.StatusCode, took)
		}
		if body, err := io.ReadAll(resp.Body); string(body) != "script" || err != nil {
			t.Errorf(`ReadAll(body) = %q, %v; want "script"`, body, err)
		}
	})
}

func TestBlobFromSlowSourceIsNotAborted(t *testing.T) {
	const steps = 30
	b := &stubBlob{size: steps, write: func(_ context.Context, w io.Writer) error {
		for range steps {
			if _, err := io.WriteString(w, "x"); err != nil {
				return err
			}
			time.Sleep(20 * time.Second)
		}
		return nil
	}}
	registry, path := withBlob(b)

	withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
		conn, resp := get(t, p, path)
		defer func() { _ = conn.Close() }()
		if body, err := io.ReadAll(resp.Body); len(body) != steps || err != nil {
			t.Errorf("ReadAll(body) with a slow source = %d bytes, %v; want %d bytes", len(body), err, steps)
		}
	})
}

// If a blob fails after the response has started, the server closes the connection without appending any data (P2).
func TestBlobFailureAbortsResponse(t *testing.T) {
	prefix := strings.Repeat("begin", 20_000) // larger than the server's write buffer
	writePrefixThen := func(after func(ctx context.Context) error) func(context.Context, io.Writer) error {
		return func(ctx context.Context, w io.Writer) error {
			if _, err := io.WriteString(w, prefix); err != nil {
				return err
			}
			return after(ctx)
		}
	}

	for name, test := range map[string]struct {
		write func(context.Context, io.Writer) error
		after time.Duration
	}{
		"stalled source": {writePrefixThen(hang), registryapi.Default().StallTimeout},
		"digest mismatch": {
			writePrefixThen(func(context.Context) error {
				return &oci.MismatchError{Digest: oci.MustDigest(registrytest.UnknownDigest)}
			}), 0,
		},
		"too few bytes": {writePrefixThen(func(context.Context) error { return nil }), 0},
		"too many bytes": {func(_ context.Context, w io.Writer) error {
			if _, err := io.WriteString(w, prefix); err != nil {
				return err
			}
			_, err := io.WriteString(w, "ing and an error in JSON")
			return err
		}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			b := &stubBlob{size: int64(len(prefix)) + 3, write: test.write}
			registry, path := withBlob(b)
			withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
				start := time.Now()
				conn, resp := get(t, p, path)
				defer func() { _ = conn.Close() }()

				body, err := io.ReadAll(resp.Body)
				if string(body) != prefix || !errors.Is(err, io.ErrUnexpectedEOF) {
					t.Errorf("ReadAll(body) = %d bytes, %v; want %d bytes and io.ErrUnexpectedEOF",
						len(body), err, len(prefix))
				}
				if took := time.Since(start); took != test.after {
					t.Errorf("response was aborted after %v; want %v", took, test.after)
				}
				<-b.closed
			})
		})
	}
}

func TestBlobLargerThanDeclaredSizeReturns500(t *testing.T) {
	b := &stubBlob{size: 6, write: func(_ context.Context, w io.Writer) error {
		_, err := io.Copy(w, strings.NewReader("script and more"))
		return err
	}}
	registry, path := withBlob(b)

	withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
		conn, resp := get(t, p, path)
		defer func() { _ = conn.Close() }()
		if resp.StatusCode != 500 {
			t.Errorf("GET blob that exceeds its declared size = %d; want 500", resp.StatusCode)
		}
	})
}

// A client that stops reading a blob is disconnected after ClientTimeout (P4).
func TestClientTimeoutAbortsStalledBlobDownload(t *testing.T) {
	b := &stubBlob{size: 1 << 20, write: func(_ context.Context, w io.Writer) error {
		_, err := w.Write(make([]byte, 1<<20))
		return err
	}}
	registry, path := withBlob(b)

	withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
		start := time.Now()
		conn, resp := get(t, p, path)
		defer func() { _ = conn.Close() }()
		if resp.StatusCode != 200 {
			t.Fatalf("GET blob = %d; want 200", resp.StatusCode)
		}

		<-b.closed // the client never reads the body
		if took, want := time.Since(start), registryapi.Default().ClientTimeout; took != want {
			t.Errorf("stalled client was disconnected after %v; want %v", took, want)
		}
	})
}

func TestClientTimeoutAbortsStalledManifestDownload(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddManifest(oci.Repository{Upstream: "docker.io", Path: "library/app"}, "1", oci.MediaTypeOCIManifest,
		map[string]string{"x": strings.Repeat("x", 1<<20)})

	withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
		conn, resp := get(t, p, "/v2/library/app/manifests/1")
		defer func() { _ = conn.Close() }()
		time.Sleep(2 * time.Minute)
		if body, err := io.ReadAll(resp.Body); err == nil {
			t.Errorf("client read all %d bytes after stalling for two minutes; want a connection error", len(body))
		}
	})
}

func TestClientDisconnectCancelsRequest(t *testing.T) {
	b := &stubBlob{size: 6, ready: hang}
	registry, path := withBlob(b)

	withPipeServer(t, registry, func(t *testing.T, p *registrytest.Pipes) {
		start := time.Now()
		conn := p.Dial()
		if _, err := io.WriteString(conn, "GET "+path+" HTTP/1.1\r\nHost: localhost\r\n\r\n"); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		_ = conn.Close()
		<-b.closed
		if took := time.Since(start); took != 0 {
			t.Errorf("request was cancelled %v after the client disconnected; want no delay", took)
		}
	})
}

func TestClientTimeoutAbortsIncompleteRequest(t *testing.T) {
	withPipeServer(t, registrytest.NewMemory(), func(t *testing.T, p *registrytest.Pipes) {
		start := time.Now()
		conn := p.Dial()
		defer func() { _ = conn.Close() }()
		if _, err := io.WriteString(conn, "GET /v2/ HTTP/1.1\r\nHo"); err != nil {
			t.Fatal(err)
		}

		_, err := io.ReadAll(conn)
		if took := time.Since(start); err != nil || took < 10*time.Second || took > 11*time.Second {
			t.Errorf("connection with incomplete headers closed after %v with error %v; want EOF after 10s", took, err)
		}
	})
}
