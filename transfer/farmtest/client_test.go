package farmtest

import (
	"bufio"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"hash"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A reader is an HTTP client that lets the test control how fast the response body is read.
type reader struct {
	conn net.Conn
	body io.Reader
	sum  hash.Hash // SHA-256 of the bytes that were read
}

// digest returns the digest of all bytes that were read.
func (r *reader) digest() string { return "sha256:" + hex.EncodeToString(r.sum.Sum(nil)) }

// open sends a GET request for a blob and returns after the response headers arrive, leaving the body unread.
func open(t *testing.T, n *testfarm.Node, repo string, d fmt.Stringer) *reader {
	t.Helper()
	conn, err := n.Host.DialContext(t.Context(), "tcp", n.RegistryAddresses()[0])
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })

	_, err = fmt.Fprintf(conn, "GET /v2/%s/blobs/%s HTTP/1.1\r\nHost: localhost\r\n\r\n", repo, d)
	if err != nil {
		t.Fatal(err)
	}

	r, err := http.ReadResponse(bufio.NewReaderSize(conn, 4096), nil)
	if err != nil || r.StatusCode != http.StatusOK {
		t.Fatalf("GET %s = %v, %v; want 200", d, r, err)
	}

	sum := sha256.New()
	return &reader{conn, io.TeeReader(r.Body, sum), sum}
}

// read reads n bytes of the body.
func (r *reader) read(t *testing.T, n int64) {
	t.Helper()
	if _, err := io.CopyN(io.Discard, r.body, n); err != nil {
		t.Fatal(err)
	}
}

func TestStalledClientDoesNotBlockOtherClients(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 16 * mib
		d := testfarm.PutBlob(t, f, 200, size, "library/stalled")
		owner := f.Owner(d)

		var stalled []*reader
		for _, n := range []*testfarm.Node{owner, f.Others(owner)[0]} {
			r := open(t, n, "library/stalled", d)
			r.read(t, 1000)
			stalled = append(stalled, r)
		}

		testfarm.PullAt(t, "library/stalled", d, f.Nodes...) // must complete while both clients are stalled
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}

		for _, r := range stalled { // the stalled clients resume reading
			n, err := io.Copy(io.Discard, r.body)
			if err != nil || n != size-1000 {
				t.Errorf("reading the rest of the stalled response = %d bytes, %v; want %d bytes", n, err, size-1000)
			}
			if r.digest() != d.String() {
				t.Errorf("response digest = %s; want %s", r.digest(), d)
			}
		}
	})
}

func TestSlowClientDoesNotBlockOtherClients(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 12 * mib
		d := testfarm.PutBlob(t, f, 201, size, "library/slow")

		first := open(t, f.Owner(d), "library/slow", d)
		fast := make(chan struct{})
		done := make(chan error, 1)
		go func() { // read half of the blob slowly, and the rest after the fast clients have finished
			for range size / 2 / (128 << 10) {
				if _, err := io.CopyN(io.Discard, first.body, 128<<10); err != nil {
					done <- err
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
			<-fast
			_, err := io.Copy(io.Discard, first.body)
			done <- err
		}()

		testfarm.PullAt(t, "library/slow", d, f.Nodes...)
		close(fast)
		if err := <-done; err != nil || first.digest() != d.String() {
			t.Errorf("slow client got digest %s, error %v; want %s", first.digest(), err, d)
		}
	})
}

func TestClientDisconnectDoesNotAffectOtherClients(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 8 * mib
		d := testfarm.PutBlob(t, f, 202, size, "library/vanished")
		testfarm.SlowDown(f, d, 8*mib)

		first := open(t, f.Owner(d), "library/vanished", d)
		first.read(t, 1)
		others := make(chan error, len(f.Nodes))
		for _, n := range f.Nodes {
			go func() { others <- n.Pull(t.Context(), "library/vanished", d) }()
		}

		first.read(t, mib)
		_ = first.conn.Close()
		for range f.Nodes {
			if err := <-others; err != nil {
				t.Error(err)
			}
		}

		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// After its last client disconnects, a download continues only if it is nearly complete.
func TestAbandonedDownloadStopsUnlessNearlyComplete(t *testing.T) {
	t.Parallel()
	t.Run("cancelled if just started", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			f := testfarm.Start(t, testfarm.Options{Servers: 1})
			const size = 8 * mib
			n := f.Nodes[0]
			d := testfarm.PutBlob(t, f, 203, size, "library/left")
			fault := testfarm.SlowDown(f, d, mib/8)

			r := open(t, n, "library/left", d)
			r.read(t, mib)
			_ = r.conn.Close()
			time.Sleep(time.Minute)
			if last := testfarm.UpstreamBytes(f, d); last > size*3/4 {
				t.Errorf("upstream sent %d of %d bytes for an abandoned download; want at most 75%%", last, size)
			}

			if err := f.Hub.ClearFault(fault); err != nil {
				t.Fatal(err)
			}
			if err := n.Pull(t.Context(), "library/left", d); err != nil {
				t.Error(err)
			}
			// Only the incomplete piece has to be downloaded again.
			if got := testfarm.UpstreamBytes(f, d); got > size+mib {
				t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most 1 MiB extra", got, size)
			}
		})
	})
	t.Run("continues if nearly complete", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			f := testfarm.Start(t, testfarm.Options{Servers: 1})
			const size = 10 * mib
			n := f.Nodes[0]
			d := testfarm.PutBlob(t, f, 204, size, "library/nearly")
			testfarm.SlowDown(f, d, mib/24) // the last piece takes longer than timing.Linger

			r := open(t, n, "library/nearly", d)
			r.read(t, size-mib)
			_ = r.conn.Close()
			f.Eventually("the download to complete", func() bool { return testfarm.UpstreamBytes(f, d) == size })

			if err := n.Pull(t.Context(), "library/nearly", d); err != nil {
				t.Error(err)
			}
			if got := testfarm.UpstreamBytes(f, d); got != size {
				t.Errorf("upstream sent %d bytes; want %d", got, size)
			}
		})
	})
}

// Nodes stream a blob to clients while they are still downloading it. To verify this, the test pauses the upstream
// until every client has received its first byte.
func TestClientReceivesDataDuringDownload(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 16 * mib
		d := testfarm.PutBlob(t, f, 205, size, "library/first")
		halted := f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.HangAt,
			At:     4 * mib,
		})

		var readers []*reader
		for _, n := range f.Nodes {
			r := open(t, n, "library/first", d)
			r.read(t, 1)
			readers = append(readers, r)
		}

		if err := f.Hub.ClearFault(halted); err != nil {
			t.Fatal(err)
		}
		for _, r := range readers {
			r.read(t, size-1)
			if r.digest() != d.String() {
				t.Errorf("response digest = %s; want %s", r.digest(), d)
			}
		}
	})
}

func TestClientResumesWithRangeRequest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 8*mib + 5
		data := testfarm.RandomBytes(206, size)
		d := testfarm.PutBlob(t, f, 206, size, "library/resumed")

		for _, n := range f.Nodes {
			ctx, cancel := context.WithCancel(t.Context())
			r := open(t, n, "library/resumed", d)
			sum := sha256.New()
			if _, err := io.CopyN(sum, r.body, 3*mib+77); err != nil {
				t.Fatal(err)
			}
			_ = r.conn.Close()
			if got, want := [sha256.Size]byte(sum.Sum(nil)), sha256.Sum256(data[:3*mib+77]); got != want {
				t.Errorf("SHA-256 of the interrupted response = %x; want %x", got, want)
			}

			rest := n.Request(ctx, http.MethodGet, "library/resumed/blobs/"+d.String(), "Range",
				fmt.Sprintf("bytes=%d-", 3*mib+77))
			cancel()
			want := sha256.Sum256(data[3*mib+77:])
			if rest.Status != http.StatusPartialContent || rest.Sum != hex.EncodeToString(want[:]) {
				t.Errorf("resumed GET = %d, %d bytes, %v; want 206 and the rest of the blob",
					rest.Status, rest.Size, rest.Err)
			}
		}

		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}
