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

// maxCatchUp is the longest delay that a throttled writer may compensate for by sending faster. After a longer delay,
// the link is considered idle.
const maxCatchUp = 20 * time.Millisecond

// networkLink simulates a network link with limited bandwidth. Unlike a token bucket, it does not accumulate capacity
// while idle, so transfers cannot burst above the rate.
type networkLink struct {
	rate     int64 // bytes per second
	maxWrite int   // maximum bytes per write

	mu     sync.Mutex
	idleAt time.Time // when the last scheduled transmission completes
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

// isBlobBody reports whether the response body contains blob data, which the Hub counts and rate-limits.
func (a *response) isBlobBody() bool {
	return a.q.kind == Blob && a.q.method == http.MethodGet && a.body
}

// networkLinks returns the links that throttle the body: the Hub's shared link and the Slow fault's link. Either may be
// nil.
func (a *response) networkLinks() [2]*networkLink {
	var links [2]*networkLink
	if a.isBlobBody() {
		links[0] = a.hub.networkLink.Load()
	}
	if a.body {
		links[1] = a.slowLink
	}
	return links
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

// waitForRate blocks until the rate limits allow n bytes to be written. It returns an error if the request is
// cancelled.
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
