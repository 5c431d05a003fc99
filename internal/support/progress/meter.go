// Package progress distinguishes a slow download from a stalled one.
//
// Start with Meter. A download records progress on the Meter in its context, and callers waiting for the data observe
// that progress with Meter.Follow. A Watchdog cancels the wait if there is no progress within its timeout. If an
// in-flight request has a longer timeout, the Watchdog uses that timeout instead.
//
// All types are safe for concurrent use.
package progress

import (
	"context"
	"slices"
	"sync"
	"time"
)

// A Report describes the progress of a download. The zero Report means that nothing has happened.
type Report struct {
	LastProgress time.Time     // when data last arrived; may be in the future while rate-limited
	LastInFlight time.Time     // when a request was last in flight
	Timeout      time.Duration // idle timeout for that request
}

// Deadline returns the time at which a wait with the given timeout will expire if there is no further progress.
func (r Report) Deadline(timeout time.Duration) time.Time {
	whileOpen := r.LastProgress.Add(r.Timeout)
	if closed := r.LastInFlight.Add(timeout); closed.Before(whileOpen) {
		whileOpen = closed
	}
	return later(r.LastProgress.Add(timeout), whileOpen)
}

func (r Report) merge(other Report) Report {
	return Report{
		LastProgress: later(r.LastProgress, other.LastProgress),
		LastInFlight: later(r.LastInFlight, other.LastInFlight),
		Timeout:      max(r.Timeout, other.Timeout),
	}
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// A Meter records the progress of a download, or of a caller that is waiting for downloads. The zero Meter is ready for
// use. A nil Meter records nothing.
type Meter struct {
	mu       sync.Mutex
	own      Report
	open     int // number of requests in flight
	followed []*Meter
}

type meterKey struct{}

// With returns a context that carries m.
func With(ctx context.Context, m *Meter) context.Context {
	return context.WithValue(ctx, meterKey{}, m)
}

// From returns the Meter that ctx carries, or nil.
func From(ctx context.Context) *Meter {
	m, _ := ctx.Value(meterKey{}).(*Meter)
	return m
}

// Record records that data was just transferred.
func (m *Meter) Record() { m.Add(Report{LastProgress: time.Now()}) }

// Add merges r into m. The report may come from another node.
func (m *Meter) Add(r Report) {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.own = m.own.merge(r)
}

// Open records the start of a request with the given idle timeout. Call done exactly once, when the request completes.
func (m *Meter) Open(timeout time.Duration) (done func()) {
	m.countOpen(+1, timeout)
	return func() { m.countOpen(-1, timeout) }
}

func (m *Meter) countOpen(n int, timeout time.Duration) {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.open += n
	m.own = m.own.merge(Report{LastInFlight: time.Now(), Timeout: timeout})
}

// Follow makes m include the progress of the other meter until stop is called. Meters may follow each other.
func (m *Meter) Follow(other *Meter) (stop func()) {
	if m == nil || other == nil {
		return func() {}
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	m.followed = append(m.followed, other)
	return sync.OnceFunc(func() {
		m.Add(other.Report())

		m.mu.Lock()
		defer m.mu.Unlock()
		i := slices.Index(m.followed, other)
		m.followed = slices.Delete(m.followed, i, i+1)
	})
}

// Report returns the latest progress of m and of all meters that it follows.
func (m *Meter) Report() Report {
	var r Report
	if m == nil {
		return r
	}

	all := []*Meter{m}
	for i := 0; i < len(all); i++ {
		one := all[i]
		one.mu.Lock()
		if one.open > 0 {
			one.own.LastInFlight = time.Now()
		}
		r = r.merge(one.own)
		for _, next := range one.followed {
			if !slices.Contains(all, next) {
				all = append(all, next)
			}
		}
		one.mu.Unlock()
	}

	return r
}
