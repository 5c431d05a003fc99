package mirror

import (
	"context"
	"errors"
	"net/http/httptrace"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/transfer"
)

var errTooManyRequests = errors.New("too many requests are in progress")

// sharedRequests deduplicates concurrent requests that have the same key. Unlike singleflight.Group, it lets a caller
// leave early while the request continues for other callers, and it can wait for all requests to exit.
//
// A request is cancelled when its last caller leaves, unless it has already been sent to an upstream. Without this
// exception, a request would never complete if callers always gave up before a slow upstream responded.
type sharedRequests struct {
	timeout time.Duration // per request
	limit   int           // maximum number of requests in flight; 0 means no limit
	running sync.WaitGroup

	mu       sync.Mutex
	inFlight map[string]*sharedRequest
	stopped  bool
}

type sharedRequest struct {
	all     *sharedRequests
	key     string
	cancel  context.CancelFunc
	callers int // guarded by all.mu
	wasSent atomic.Bool

	done  chan struct{} // closed when value and err are set
	value any
	err   error
}

// share calls request and returns its result. Concurrent callers with the same key share one call, and must use the
// same type T. share returns context.Cause(ctx) if ctx is done first, and transfer.ErrStopped if s has been stopped.
func share[T any](
	ctx context.Context, s *sharedRequests, key string, request func(context.Context) (T, error),
) (T, error) {
	r, err := s.join(ctx, key, func(ctx context.Context) (any, error) { return request(ctx) })
	if err != nil {
		var none T
		return none, err
	}
	defer r.leave()
	return await[T](ctx, r)
}

// await returns the result of r, or context.Cause(ctx) if ctx is done first.
func await[T any](ctx context.Context, r *sharedRequest) (T, error) {
	var none T
	select {
	case <-r.done:
		if r.err != nil {
			return none, r.err
		}
		return r.value.(T), nil
	case <-ctx.Done():
		return none, context.Cause(ctx)
	}
}

// join adds the caller to the in-flight request for key, or starts the request in a new goroutine. The caller remains
// registered until it calls leave. join returns transfer.ErrStopped if s has been stopped, and errTooManyRequests if a
// new request would exceed the limit.
func (s *sharedRequests) join(
	ctx context.Context, key string, request func(context.Context) (any, error),
) (*sharedRequest, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.stopped {
		return nil, transfer.ErrStopped
	}
	if r := s.inFlight[key]; r != nil {
		r.callers++
		return r, nil
	}
	if s.limit > 0 && len(s.inFlight) >= s.limit {
		return nil, errTooManyRequests
	}

	// The request is shared, so it must outlive the first caller.
	own, cancel := context.WithTimeout(progress.With(context.WithoutCancel(ctx), nil), s.timeout)
	r := &sharedRequest{all: s, key: key, cancel: cancel, callers: 1, done: make(chan struct{})}
	own = httptrace.WithClientTrace(own, &httptrace.ClientTrace{WroteHeaders: func() { r.wasSent.Store(true) }})

	if s.inFlight == nil {
		s.inFlight = make(map[string]*sharedRequest)
	}
	s.inFlight[key] = r

	s.running.Go(func() {
		growStack(0)
		r.value, r.err = request(own)

		s.mu.Lock()
		r.end()
		s.mu.Unlock()
		close(r.done)
	})

	return r, nil
}

// start runs work in the background, unless work with that key is running, or s is full or has stopped.
func (s *sharedRequests) start(ctx context.Context, key string, work func(context.Context)) {
	_, _ = s.join(ctx, key, func(ctx context.Context) (any, error) {
		work(ctx)
		return struct{}{}, nil
	})
}

// cancelPrefix cancels the requests whose keys start with prefix. It does not wait for them to return.
func (s *sharedRequests) cancelPrefix(prefix string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, r := range s.inFlight {
		if strings.HasPrefix(key, prefix) {
			r.end()
		}
	}
}

func (r *sharedRequest) leave() {
	r.all.mu.Lock()
	defer r.all.mu.Unlock()
	r.callers--
	if r.callers == 0 && !r.wasSent.Load() {
		r.end()
	}
}

// end cancels r, and lets the next caller start a new request. The caller holds all.mu.
func (r *sharedRequest) end() {
	r.cancel()
	if r.all.inFlight[r.key] == r {
		delete(r.all.inFlight, r.key)
	}
}

// growStack grows a new goroutine's stack in one step to 32 KiB, which is the size that a request needs. Without it,
// repeated stack copying accounted for 9% of the CPU time of tag requests. The parameter i prevents the compiler from
// optimizing the array away.
//
//go:noinline
func growStack(i int) byte {
	var frame [16 << 10]byte
	return frame[i]
}

// stop cancels all in-flight requests and waits for them to return. It is idempotent.
func (s *sharedRequests) stop() {
	s.mu.Lock()
	s.stopped = true
	for _, r := range s.inFlight {
		r.cancel()
	}
	s.mu.Unlock()
	s.running.Wait()
}
