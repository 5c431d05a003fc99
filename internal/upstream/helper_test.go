package upstream_test

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const repo = "library/app"

// client returns a client for the upstream at url. The client is closed when the test finishes.
func client(t *testing.T, url string, change func(*upstream.Config)) *upstream.Client {
	t.Helper()
	cfg := upstream.Default()
	cfg.URL = url
	cfg.RetryWait = time.Millisecond
	if change != nil {
		change(&cfg)
	}

	c, err := upstream.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

func startHub(t *testing.T, cfg hub.Config) *hub.Hub {
	t.Helper()
	h, err := hub.Start(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })
	return h
}

// putBlob stores a blob of n random bytes in h.
func putBlob(t *testing.T, h *hub.Hub, repository string, n int) (oci.Digest, []byte) {
	t.Helper()
	data := random(n)
	d, err := h.PutBlob(repository, data)
	if err != nil {
		t.Fatal(err)
	}
	return oci.MustDigest(d.String()), data
}

// putManifest stores a small OCI manifest in h under the given tag.
func putManifest(t *testing.T, h *hub.Hub, repository, tag string) (oci.Digest, []byte) {
	t.Helper()
	config, data := putBlob(t, h, repository, 100)
	raw := fmt.Appendf(nil,
		`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":"application/vnd.oci.image.config.v1+json","digest":%q,"size":%d},"layers":[]}`,
		oci.MediaTypeOCIManifest, config, len(data))

	d, err := h.PutManifest(repository, tag, oci.MediaTypeOCIManifest, raw)
	if err != nil {
		t.Fatal(err)
	}
	return oci.MustDigest(d.String()), raw
}

func random(n int) []byte {
	data := make([]byte, n)
	for i := range data {
		data[i] = byte(rand.Uint32())
	}
	return data
}

func digestOf(data []byte) oci.Digest { return oci.FromBytes(oci.SHA256, data) }

// fetch downloads n bytes of a blob, starting at offset off. If n is -1, it reads to the end of the blob.
func fetch(ctx context.Context, c *upstream.Client, d oci.Digest, off, n int64) ([]byte, error) {
	body, err := c.Stream(ctx, repo, d, off, n)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	return io.ReadAll(body)
}

// A registry is a test server with a custom handler. It records each request as "METHOD path".
type registry struct {
	*httptest.Server
	mu   sync.Mutex
	seen []string
}

func serve(t *testing.T, handler http.HandlerFunc) *registry {
	t.Helper()
	r := &registry{}
	r.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
		r.mu.Lock()
		r.seen = append(r.seen, q.Method+" "+q.URL.Path)
		r.mu.Unlock()
		handler(w, q)
	}))
	t.Cleanup(r.Close)
	return r
}

func (r *registry) requests() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]string(nil), r.seen...)
}

// A pipeNetwork is an in-memory network for synctest tests. It calls serve for each request on a connection, and
// closes the connection when serve returns false.
type pipeNetwork struct {
	hostnet.OS
	wg    sync.WaitGroup
	serve func(q *http.Request, conn net.Conn) (keepAlive bool)
}

func (p *pipeNetwork) Dial(context.Context, string, string, hostnet.Control) (net.Conn, error) {
	clientConn, serverConn := net.Pipe()
	p.wg.Go(func() {
		defer serverConn.Close()
		r := bufio.NewReader(serverConn)
		for {
			q, err := http.ReadRequest(r)
			if err != nil || !p.serve(q, serverConn) {
				return
			}
		}
	})
	return clientConn, nil
}

// client returns an upstream client that connects through p.
func (p *pipeNetwork) client(t *testing.T, change func(*upstream.Config)) *upstream.Client {
	t.Helper()
	c := client(t, "http://registry.test", func(cfg *upstream.Config) {
		cfg.Network = p
		if change != nil {
			change(cfg)
		}
	})
	t.Cleanup(func() { c.Close(); p.wg.Wait() })
	return c
}

// reply writes an HTTP response to conn and reports whether the write succeeded.
func reply(conn net.Conn, status int, headers, body string) bool {
	if !strings.Contains(headers, "Content-Type") {
		headers += binaryType
	}
	_, err := fmt.Fprintf(conn, "HTTP/1.1 %d X\r\nContent-Length: %d\r\n%s\r\n%s", status, len(body), headers, body)
	return err == nil
}

// binaryType is a header that prevents the client from mistaking a short text body for a web page.
const binaryType = "Content-Type: application/octet-stream\r\n"

// hang holds a connection until the client closes it.
func hang(conn net.Conn) bool {
	_, _ = io.Copy(io.Discard, conn)
	return false
}

func checkBytes(t *testing.T, what string, got, want []byte) {
	t.Helper()
	if !bytes.Equal(got, want) {
		t.Errorf("%s: content mismatch: got %d bytes; want the original %d bytes", what, len(got), len(want))
	}
}

// A logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu sync.Mutex
	b  strings.Builder
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}
