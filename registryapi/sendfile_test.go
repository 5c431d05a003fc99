package registryapi_test

import (
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// serveFile starts a server with one file-backed blob. It returns the server and the blob's URL path.
func serveFile(t testing.TB, cfg registryapi.Config, data []byte) (*httptest.Server, string) {
	t.Helper()
	registry, path := fileRegistry(t, data)
	return serve(t, cfg, registry), path
}

// fileRegistry returns a registry with one file-backed blob, and the blob's URL path.
func fileRegistry(t testing.TB, data []byte) (*registrytest.Memory, string) {
	t.Helper()
	registry := registrytest.NewMemory()
	d := registry.AddBlob(oci.Repository{Upstream: "docker.io", Path: "library/app"}, data).Digest
	path := filepath.Join(t.TempDir(), "blob")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	registry.Open = func([]byte) mirror.Blob {
		return &fileBlob{file: openFile(t, path), size: int64(len(data))}
	}
	return registry, "/v2/library/app/blobs/" + d.String()
}

func randomBytes(n int) []byte {
	data := make([]byte, n)
	random := rand.NewChaCha8([32]byte{1})
	_, _ = random.Read(data) // never fails
	return data
}

// BenchmarkBlob64MiB compares the handler's throughput for a file-backed blob with that of http.ServeContent.
func BenchmarkBlob64MiB(b *testing.B) {
	data := randomBytes(64 << 20)
	server, path := serveFile(b, registrytest.Config(), data)

	file := filepath.Join(b.TempDir(), "plain")
	if err := os.WriteFile(file, data, 0o600); err != nil {
		b.Fatal(err)
	}
	plain := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f := openFile(b, file)
		defer func() { _ = f.Close() }()
		http.ServeContent(w, r, "", time.Time{}, f)
	}))
	b.Cleanup(plain.Close)

	times := map[string][]time.Duration{}
	b.SetBytes(2 * int64(len(data)))
	for b.Loop() {
		for _, url := range []string{server.URL + path, plain.URL} {
			times[url] = append(times[url], timeDownload(b, url, len(data)))
		}
	}

	median := func(url string) float64 { return slices.Sorted(slices.Values(times[url]))[len(times[url])/2].Seconds() }
	b.ReportMetric(float64(len(data))/median(server.URL+path)/1e6, "registryapi-MB/s")
	b.ReportMetric(float64(len(data))/median(plain.URL)/1e6, "plain-MB/s")
	b.ReportMetric(median(plain.URL)/median(server.URL+path), "registryapi/plain")
}

// timeDownload downloads n bytes from url and returns the elapsed time.
func timeDownload(b *testing.B, url string, n int) time.Duration {
	start := time.Now()
	resp, err := http.Get(url)
	if err != nil {
		b.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()

	got, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, resp.Body, make([]byte, 1<<20))
	if err != nil || got != int64(n) {
		b.Fatalf("downloaded %d bytes; want %d (error: %v)", got, n, err)
	}
	return time.Since(start)
}
