package upstream_test

import (
	"bytes"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

// If the upstream ignores the Range header, the stream does not download the leading bytes until the first Read.
func TestStreamSkipsLeadingBytesLazily(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, data := putBlob(t, h, repo, 16<<20)
	c := client(t, h.URL(), nil)
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.NoRange})

	s, err := c.Stream(t.Context(), repo, d, 15<<20, 1000)
	if err != nil {
		t.Fatal(err)
	}
	if s.Skip() != 15<<20 {
		t.Errorf("stream will skip %d leading bytes when the upstream ignores Range; want %d", s.Skip(), 15<<20)
	}

	_ = s.Close()
	if got := c.Stats(); got.Reread != 0 || got.Bytes != 0 {
		t.Errorf("unread stream downloaded %d bytes and discarded %d; want 0 and 0", got.Bytes, got.Reread)
	}

	s, err = c.Stream(t.Context(), repo, d, 15<<20, 1000)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if got, err := io.ReadAll(s); err != nil || !bytes.Equal(got, data[15<<20:]) {
		t.Errorf("ReadAll() = %d bytes, %v; want the blob from offset %d", len(got), err, 15<<20)
	}
}

// A rejected range request is repeated once without the Range header. If that fails too, the first error is returned.
func TestStreamReturnsFirstErrorForRejectedRange(t *testing.T) {
	h := startHub(t, hub.Config{})
	d, _ := putBlob(t, h, repo, 1000)
	h.MustFault(hub.Fault{Kind: hub.Blob, Ranged: true, Do: hub.Status, Status: http.StatusForbidden})
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusNotFound})

	_, err := client(t, h.URL(), nil).Stream(t.Context(), repo, d, 10, 10)
	if !errors.Is(err, upstream.ErrStorageDenied) {
		t.Errorf("Stream() = %v; want %v", err, upstream.ErrStorageDenied)
	}
	if got := h.Stats().Blobs[d.String()]; got.Gets != 2 || got.Ranges != 1 {
		t.Errorf("upstream received %d requests, %d with a range; want 2 requests, 1 with a range",
			got.Gets, got.Ranges)
	}
}

func TestClientDetectsRangeRequestSupport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ranged := false
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			if ranged {
				return reply(conn, 206, "Content-Range: bytes 5-9/10\r\n", "56789")
			}
			return reply(conn, 200, "", "0123456789")
		}}
		c := p.client(t, nil)
		fetchRange := func() {
			t.Helper()
			if _, err := fetch(t.Context(), c, digestOf(nil), 5, 5); err != nil {
				t.Fatal(err)
			}
		}

		if !c.Ranges() {
			t.Error("range requests are disabled before the first response; want them enabled")
		}
		if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); err != nil || !c.Ranges() {
			t.Errorf("range requests enabled after a full download = %v (download error: %v); want true",
				c.Ranges(), err)
		}

		if fetchRange(); c.Ranges() {
			t.Error("range requests are still enabled after the upstream ignored a Range header; want them disabled")
		}
		if time.Sleep(time.Hour); !c.Ranges() {
			t.Error("range requests are still disabled an hour after an ignored Range header; want them enabled")
		}

		fetchRange()
		ranged = true
		if fetchRange(); !c.Ranges() {
			t.Error("range requests are still disabled after a 206 response; want them enabled")
		}
	})
}

func TestRateLimitSharedBetweenUpstreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			return reply(conn, 200, "", strings.Repeat("x", size))
		}}
		limit := upstream.NewLimit(256 << 10)
		clients := []*upstream.Client{
			p.client(t, func(cfg *upstream.Config) { cfg.Shared = limit }),
			p.client(t, func(cfg *upstream.Config) {
				cfg.Shared = limit
				cfg.BytesPerSecond = 1 << 20
			}),
		}

		took := elapsed(func() {
			done := make(chan error)
			for i := range 4 {
				go func() { _, err := fetch(t.Context(), clients[i%2], digestOf(nil), 0, -1); done <- err }()
			}
			for range 4 {
				if err := <-done; err != nil {
					t.Error(err)
				}
			}
		})

		// The limiter delays neither the initial burst nor the last read of each response.
		if took < 14*time.Second || took > 17*time.Second {
			t.Errorf("downloading 4 MiB from 2 upstreams at a shared 256 KiB/s took %v; want 14s to 17s", took)
		}
	})
}
