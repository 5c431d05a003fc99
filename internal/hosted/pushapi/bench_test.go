package pushapi_test

import (
	"bytes"
	"io"
	"math/rand/v2"
	"net/http"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// BenchmarkPush measures pushing one blob over loopback to an on-disk store. Like a real client, it sends all data in
// one PATCH and then commits with PUT. The reported CPU time includes both the client and the server.
func BenchmarkPush(b *testing.B) {
	const size = 1 << 30
	block := make([]byte, 8<<20)
	r := rand.NewChaCha8([32]byte{1})
	_, _ = r.Read(block)

	for _, chunked := range []bool{false, true} {
		name := "1GiB/length"
		if chunked {
			name = "1GiB/chunked"
		}
		b.Run(name, func(b *testing.B) { benchPush(b, block, size, chunked) })
	}
}

// A repeatReader repeats a block of data until it has produced the requested number of bytes.
type repeatReader struct {
	block     []byte
	remaining int
	offset    int
}

func (r *repeatReader) Read(p []byte) (int, error) {
	if r.remaining == 0 {
		return 0, io.EOF
	}
	n := copy(p[:min(len(p), r.remaining)], r.block[r.offset:])
	r.offset = (r.offset + n) % len(r.block)
	r.remaining -= n
	return n, nil
}

func benchPush(b *testing.B, block []byte, size int, chunked bool) {
	f := registrytest.NewHosted(b, nil)
	server := registrytest.ServeHosted(b, registrytest.HostedConfig(), f)
	block = bytes.Clone(block)
	b.SetBytes(int64(size))

	var spent, hashing time.Duration
	for b.Loop() {
		b.StopTimer()
		block[0]++
		h := oci.FromBytes(oci.SHA256, nil).New()
		begin := cpuTime()
		_, _ = io.Copy(h, &repeatReader{block: block, remaining: size})
		hashing += cpuTime() - begin
		d := oci.FromHash(oci.SHA256, h)
		b.StartTimer()

		begin = cpuTime()
		location := pushRequest(b, server.Client(), "POST", server.URL+"/v2/farm.internal/a/blobs/uploads/", nil, 0,
			202)
		length := int64(size)
		if chunked {
			length = -1
		}
		location = pushRequest(b, server.Client(), "PATCH", server.URL+location,
			&repeatReader{block: block, remaining: size}, length, 202)
		pushRequest(b, server.Client(), "PUT", registrytest.WithDigest(server.URL+location, d), nil, 0, 201)
		spent += cpuTime() - begin

		b.StopTimer()
		if err := f.Store.Delete(d); err != nil {
			b.Fatal(err)
		}
		b.StartTimer()
	}

	gib := float64(b.N) * float64(size) / (1 << 30)
	b.ReportMetric(spent.Seconds()/gib, "CPU-s/GiB")
	b.ReportMetric(hashing.Seconds()/gib, "hash-CPU-s/GiB")
}

func pushRequest(
	b *testing.B, client *http.Client, method, url string, body io.Reader, length int64, want int,
) (location string) {
	b.Helper()
	req, err := http.NewRequestWithContext(b.Context(), method, url, body)
	if err != nil {
		b.Fatal(err)
	}
	req.ContentLength = length

	resp, err := client.Do(req)
	if err != nil {
		b.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()

	if resp.StatusCode != want {
		b.Fatalf("%s returned %s; want %d", method, resp.Status, want)
	}
	return resp.Header.Get("Location")
}

// cpuTime returns the total user and system CPU time that this process has used.
func cpuTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
