package hub

import (
	"context"
	"net/http"
	"sync"
	"time"
)

// maxUnlimitedWrite is the maximum write size when there is no rate limit. It is small enough to keep the counters
// current and large enough to benefit from sendfile.
const maxUnlimitedWrite = 1 << 20

// maxCatchUp is the longest writer delay that the link compensates for. After a longer pause, the link is considered
// idle.
const maxCatchUp = 20 * time.Millisecond

// networkLink simulates a network link of limited rate. Unlike a token bucket it saves no capacity while idle, so no
// transfer exceeds the rate.
type networkLink struct {
	rate     int64 // bytes per second
	maxWrite int   // size of one write

	mu     sync.Mutex
	idleAt time.Time // time when all reserved bytes are sent
}

// reserve schedules the transmission of n bytes and returns its completion time.
func (l *networkLink) reserve(n int) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now := time.Now(); now.Sub(l.idleAt) > maxCatchUp {
		l.idleAt = now
	}
	l.idleAt = l.idleAt.Add(time.Duration(float64(n) / float64(l.rate) * float64(time.Second)))
	return l.idleAt
}

// wait blocks until the simulated transmission of n bytes completes or ctx is done.
func (l *networkLink) wait(ctx context.Context, n int) error {
	pause := time.Until(l.reserve(n))
	if pause <= 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// isBlobBody reports whether the body is a blob, whose bytes are counted and limited.
func (a *response) isBlobBody() bool {
	return a.q.kind == Blob && a.q.method == http.MethodGet && a.body
}

// networkLinks returns the rate limits for the body. Both may be nil.
func (a *response) networkLinks() [2]*networkLink {
	var both [2]*networkLink
	if a.isBlobBody() {
		both[0] = a.hub.networkLink.Load()
	}
	if a.body {
		both[1] = a.slowLink
	}
	return both
}

func (a *response) maxWrite() int {
	n := maxUnlimitedWrite
	for _, l := range a.networkLinks() {
		if l != nil {
			n = min(n, l.maxWrite)
		}
	}
	return n
}

// waitForRate blocks until n bytes may be written. It fails when the request ends.
func (a *response) waitForRate(n int) error {
	for _, l := range a.networkLinks() {
		if l == nil {
			continue
		}
		if err := l.wait(a.ctx, n); err != nil {
			return err
		}
	}
	return nil
}

func newNetworkLink(bytesPerSecond int64) *networkLink {
	return &networkLink{rate: bytesPerSecond, maxWrite: int(min(max(bytesPerSecond/200, 1<<10), maxUnlimitedWrite))}
}
