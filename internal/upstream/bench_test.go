package upstream_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

// BenchmarkBlob downloads a blob from a minimal server that repeatedly writes a buffer of zeros. The cpu-s/GiB metric
// includes the server's CPU time, which is about the same for every read size.
func BenchmarkBlob(b *testing.B) {
	const size = 1 << 30
	for _, readSize := range []int{32 << 10, 256 << 10, 1 << 20} {
		b.Run(fmt.Sprintf("read=%dKiB", readSize>>10), func(b *testing.B) {
			cfg := upstream.Default()
			cfg.URL = "http://" + startZeroServer(b, nil, size)
			benchmarkBlob(b, cfg, size, readSize)
		})
	}
}

// BenchmarkBlobTLS is like BenchmarkBlob, but uses TLS, where each read returns at most one 16 KiB record.
func BenchmarkBlobTLS(b *testing.B) {
	const size = 1 << 30
	config, ca, err := hub.SelfSigned("127.0.0.1")
	if err != nil {
		b.Fatal(err)
	}

	cfg := upstream.Default()
	cfg.URL = "https://" + startZeroServer(b, config, size)
	cfg.CAFile = filepath.Join(b.TempDir(), "ca.pem")
	if err := os.WriteFile(cfg.CAFile, ca, 0o600); err != nil {
		b.Fatal(err)
	}

	benchmarkBlob(b, cfg, size, 1<<20)
}

func benchmarkBlob(b *testing.B, cfg upstream.Config, size int64, readSize int) {
	c, err := upstream.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		b.Fatal(err)
	}
	defer c.Close()

	d := oci.FromBytes(oci.SHA256, nil)
	buf := make([]byte, readSize)
	b.SetBytes(size)
	b.ReportAllocs()

	before := cpuTime(b)
	reads := 0
	for b.Loop() {
		body, err := c.Stream(b.Context(), "library/zeros", d, 0, -1)
		if err != nil {
			b.Fatal(err)
		}

		var n int64
		for err == nil {
			var k int
			k, err = body.Read(buf)
			n += int64(k)
			reads++
		}
		if err != io.EOF || n != size {
			b.Fatalf("read %d bytes with error %v; want %d bytes and EOF", n, err, size)
		}
		_ = body.Close()
	}

	gib := float64(b.N) * float64(size) / (1 << 30)
	b.ReportMetric((cpuTime(b)-before).Seconds()/gib, "cpu-s/GiB")
	b.ReportMetric(float64(reads)/gib, "reads/GiB")
}

// startZeroServer starts a server whose responses are size bytes long and all zeros. It uses TLS if config is set.
func startZeroServer(tb testing.TB, config *tls.Config, size int64) (address string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		tb.Fatal(err)
	}
	if config != nil {
		l = tls.NewListener(l, config)
	}

	done := make(chan struct{})
	tb.Cleanup(func() { _ = l.Close(); <-done })
	go func() {
		defer close(done)
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			serveZeros(conn, size)
		}
	}()

	return l.Addr().String()
}

func serveZeros(conn net.Conn, size int64) {
	defer conn.Close()

	request := make([]byte, 4096)
	block := make([]byte, 1<<20)
	for {
		if _, err := conn.Read(request); err != nil {
			return
		}

		if _, err := fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n", size); err != nil {
			return
		}
		for left := size; left > 0; {
			n, err := conn.Write(block[:min(left, int64(len(block)))])
			if err != nil {
				return
			}
			left -= int64(n)
		}
	}
}

func cpuTime(tb testing.TB) time.Duration {
	var use syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &use); err != nil {
		tb.Fatal(err)
	}
	return time.Duration(use.Utime.Nano() + use.Stime.Nano())
}
