package registryapi_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// smallBuffer is a socket buffer size that prevents the kernel from buffering an entire blob.
const smallBuffer = 64 << 10

// deadlineExpirer is a ResponseWriter whose write deadline expires only when the test triggers it, so that the test
// does not depend on the machine's speed.
type deadlineExpirer struct {
	http.ResponseWriter

	mu      sync.Mutex
	sent    int64 // total bytes sent by completed writes
	writing bool
	expired int // number of deadlines that have expired
}

// SetWriteDeadline removes the deadline instead of setting it.
func (w *deadlineExpirer) SetWriteDeadline(time.Time) error {
	return http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Time{})
}

// ReadFrom copies src to the underlying ResponseWriter, which uses sendfile if src is a file.
func (w *deadlineExpirer) ReadFrom(src io.Reader) (int64, error) {
	w.mu.Lock()
	w.writing = true
	w.mu.Unlock()

	n, err := io.Copy(w.ResponseWriter, src)

	w.mu.Lock()
	defer w.mu.Unlock()
	w.writing = false
	w.sent += n
	return n, err
}

// expireAfterProgress expires the current write's deadline if the client has received part of that write. n is the
// total number of bytes that the client has received.
func (w *deadlineExpirer) expireAfterProgress(t *testing.T, n int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.writing || n <= w.sent {
		return
	}
	w.expired++
	if err := http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Unix(1, 0)); err != nil {
		t.Error(err)
	}
}

// serveSlowClient serves handler on connections with small buffers.
func serveSlowClient(t *testing.T, cfg registryapi.Config, handler http.Handler) *httptest.Server {
	t.Helper()
	server := httptest.NewUnstartedServer(nil)
	server.Config = registryapi.NewServer(cfg, handler, registrytest.DiscardLogger())
	server.Config.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		if err := conn.(*net.TCPConn).SetWriteBuffer(smallBuffer); err != nil {
			t.Error(err)
		}
		return ctx
	}
	server.Start()
	t.Cleanup(server.Close)
	return server
}

// getWithSmallBuffer requests a blob over a connection with a small receive buffer.
func getWithSmallBuffer(t *testing.T, url string) io.Reader {
	t.Helper()
	transport := &http.Transport{DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err == nil {
			err = conn.(*net.TCPConn).SetReadBuffer(smallBuffer)
		}
		return conn, err
	}}
	t.Cleanup(transport.CloseIdleConnections)

	resp, err := (&http.Client{Transport: transport}).Get(url)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = resp.Body.Close() })
	return resp.Body
}

func TestClientTimeoutResetsOnProgress(t *testing.T) {
	data := randomBytes(12 << 20)
	registry, path := fileRegistry(t, data)
	handler := registrytest.NewHandler(t, registrytest.Config(), registry, nil)
	writers := make(chan *deadlineExpirer, 1)
	server := serveSlowClient(t, registrytest.Config(), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		expirer := &deadlineExpirer{ResponseWriter: w}
		writers <- expirer
		handler.ServeHTTP(expirer, r)
	}))

	body := getWithSmallBuffer(t, server.URL+path)
	writer := <-writers
	var got bytes.Buffer
	var err error
	for err == nil {
		_, err = io.CopyN(&got, body, 256<<10)
		writer.expireAfterProgress(t, int64(got.Len()))
	}
	if !errors.Is(err, io.EOF) || !bytes.Equal(got.Bytes(), data) {
		t.Errorf("client received %d of %d bytes (content matches: %t, error: %v); want the complete blob",
			got.Len(), len(data), bytes.Equal(got.Bytes(), data), err)
	}

	writer.mu.Lock()
	defer writer.mu.Unlock()
	if writer.expired == 0 {
		t.Error("no write deadline expired during the download; want at least one")
	}
}

func TestClientTimeoutAbortsStalledSendfile(t *testing.T) {
	cfg := registrytest.Config()
	cfg.ClientTimeout = 100 * time.Millisecond
	data := randomBytes(16 << 20)
	registry, path := fileRegistry(t, data)
	handler := registrytest.NewHandler(t, cfg, registry, nil)
	done := make(chan struct{})
	server := serveSlowClient(t, cfg, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer close(done)
		handler.ServeHTTP(w, r)
	}))

	body := getWithSmallBuffer(t, server.URL+path)
	<-done // do not read the body until the handler has returned
	got, err := io.ReadAll(body)
	if err == nil || len(got) == len(data) || !bytes.HasPrefix(data, got) {
		t.Errorf("client received %d of %d bytes with error %v; want a prefix of the blob and an error",
			len(got), len(data), err)
	}
}
