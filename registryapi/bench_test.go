package registryapi_test

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

const benchConnections = 64

// BenchmarkManifest measures requests for a cached manifest over 64 loopback connections. The client and the server
// share the same CPUs. The baseline is a static handler that returns the same manifest without parsing the request.
func BenchmarkManifest(b *testing.B) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	handler := serve(b, registrytest.Config(), registry)
	raw := registry.Manifests[img.Repo]["1"].Raw

	static := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		header := w.Header()
		header["Content-Type"] = []string{oci.MediaTypeDockerList}
		header["Content-Length"] = []string{strconv.Itoa(len(raw))}
		_, _ = w.Write(raw)
	}))
	b.Cleanup(static.Close)

	accept := "Accept: " + strings.Join(dockerAccept, "\r\nAccept: ") + "\r\n"
	byDigest := "/v2/library/app/manifests/" + img.Index.Digest.String()
	b.Run("static", func(b *testing.B) { runLoad(b, static, byDigest, accept) })
	b.Run("by-digest", func(b *testing.B) { runLoad(b, handler, byDigest, accept) })
	b.Run("by-tag", func(b *testing.B) { runLoad(b, handler, "/v2/library/app/manifests/1", accept) })
	b.Run("by-digest-ns", func(b *testing.B) { runLoad(b, handler, byDigest+"?ns=docker.io", accept) })
}

// runLoad sends b.N requests over benchConnections connections, with one request in flight per connection.
func runLoad(b *testing.B, server *httptest.Server, path, header string) {
	request := []byte("GET " +
		path + " HTTP/1.1\r\nHost: " + server.Listener.Addr().String() + "\r\n" + header + "\r\n")
	var remaining atomic.Int64
	remaining.Store(int64(b.N))
	times := make([][]time.Duration, benchConnections)
	var wg sync.WaitGroup

	b.ReportAllocs()
	b.ResetTimer()
	for i := range benchConnections {
		wg.Go(func() {
			conn, err := net.Dial("tcp", server.Listener.Addr().String())
			if err != nil {
				b.Error(err)
				return
			}
			defer func() { _ = conn.Close() }()

			reader := bufio.NewReader(conn)
			for remaining.Add(-1) >= 0 {
				start := time.Now()
				if err := roundTrip(conn, reader, request); err != nil {
					b.Error(err)
					return
				}
				times[i] = append(times[i], time.Since(start))
			}
		})
	}
	wg.Wait()

	all := slices.Sorted(slices.Values(slices.Concat(times...)))
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "requests/s")
	b.ReportMetric(float64(all[len(all)*99/100].Microseconds())/1000, "p99-ms")
}

// roundTrip sends request and discards the response. It does minimal parsing so that the benchmark measures the server.
func roundTrip(conn net.Conn, reader *bufio.Reader, request []byte) error {
	if _, err := conn.Write(request); err != nil {
		return err
	}

	length := 0
	for first := true; ; first = false {
		line, err := reader.ReadSlice('\n')
		if err != nil {
			return err
		}
		if first && !strings.HasPrefix(string(line), "HTTP/1.1 200") {
			return &net.ParseError{Type: "status", Text: string(line)}
		}
		if len(line) == 2 {
			break
		}
		if text, ok := strings.CutPrefix(string(line), "Content-Length: "); ok {
			if length, err = strconv.Atoi(strings.TrimSpace(text)); err != nil {
				return err
			}
		}
	}

	_, err := io.CopyN(io.Discard, reader, int64(length))
	return err
}
