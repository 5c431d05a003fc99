package transfer

import (
	"bytes"
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/oci"
)

// A distantUpstream limits each answer to perConnection bytes a second, and all together to link.
type distantUpstream struct {
	*memoryUpstream
	perConnection int
	link          *rate.Limiter

	openMu         sync.Mutex
	open, mostOpen int
}

const (
	distantChunk = 64 << 10
	connectTime  = time.Second // for the handshakes and TCP's slow start
)

// count adds n open answers, and reports whether that needs a new connection.
func (u *distantUpstream) count(n int) (isNew bool) {
	u.openMu.Lock()
	defer u.openMu.Unlock()
	u.open += n
	isNew = u.open > u.mostOpen
	u.mostOpen = max(u.mostOpen, u.open)
	return isNew
}

func (u *distantUpstream) Blob(ctx context.Context, r Reader, d oci.Digest, off, n int64) (Body, error) {
	if u.count(1) {
		time.Sleep(connectTime)
	}
	body, err := u.memoryUpstream.Blob(ctx, r, d, off, n)
	body.ReadCloser = &distantBody{ReadCloser: body.ReadCloser, u: u}
	return body, err
}

type distantBody struct {
	io.ReadCloser
	u    *distantUpstream
	once sync.Once
}

func (b *distantBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p[:min(len(p), distantChunk)])
	own := time.Duration(n) * time.Second / time.Duration(b.u.perConnection)
	time.Sleep(max(own, b.u.link.ReserveN(time.Now(), n).Delay()))
	return n, err
}

func (b *distantBody) Close() error {
	b.once.Do(func() { b.u.count(-1) })
	return b.ReadCloser.Close()
}

func TestRangesReadAheadFromADistantUpstreamOnlyWhileThatIsFaster(t *testing.T) {
	const delay = 150 * time.Millisecond
	for _, c := range []struct {
		name                      string
		size, perConnection, link int
		mostTime                  float64 // ÷ that of one connection
		mostOpen                  int
	}{
		{"each connection is slow", 100e6, 5e6, 1e9, 0.5, 4},
		{"the link is full", 40e6, 5e6, 5e6, 1.05, 4},
		{"the link is slow", 40e6, 5e6, 5e5, 1.01, 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newTestFarm(t)
			f.up.delay = delay
			up := &distantUpstream{memoryUpstream: f.up, perConnection: c.perConnection, link: rate.NewLimiter(rate.Limit(c.link), distantChunk)}
			f.change = func(_ string, c *nodeConfig) { c.parts.Upstream = up }
			n := f.nodes("a")[0]
			data := bytes.Repeat([]byte("a prime"), c.size/7)
			want, start := Want{Repository: testRepo, Digest: f.up.put(data), Size: int64(len(data))}, time.Now()
			if got, err := n.getWant(t.Context(), want); err != nil || !bytes.Equal(got, data) {
				t.Fatalf("%s: get = %d bytes, %v; want the blob", c.name, len(got), err)
			}
			direct := (connectTime + delay).Seconds() + float64(c.size)/float64(min(c.perConnection, c.link))
			if ratio := time.Since(start).Seconds() / direct; ratio > c.mostTime {
				t.Errorf("%s: the pull took %.2f of the direct time; want at most %.2f", c.name, ratio, c.mostTime)
			}
			up.openMu.Lock() // the last connection may still be closing
			defer up.openMu.Unlock()
			if sent := f.up.sent.Load(); sent != want.Size || up.mostOpen > c.mostOpen {
				t.Errorf("%s: %d bytes over %d connections; want %d over at most %d", c.name, sent, up.mostOpen, want.Size, c.mostOpen)
			}
		})
	}
}
