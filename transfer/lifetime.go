package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
)

var (
	// errAbandoned stops a swarm that has no users.
	errAbandoned = errors.New("all clients have stopped waiting for the blob")
	// errAborted is returned to clients when this node aborts their fetch.
	errAborted = oci.FarmError("this node stopped the download")
	// errPieceLost stops a swarm if a piece on disk becomes corrupt after the digest was verified. Its clients continue
	// in a new swarm.
	errPieceLost = fmt.Errorf("%w: a piece of the blob is corrupt on disk", errAborted)
)

// A lifetime holds a swarm's context and the error that stopped it. Any component may stop the swarm.
type lifetime struct {
	ctx    context.Context //nolint:containedctx // swarms outlive the requests that started them
	cancel context.CancelFunc

	mu  sync.Mutex
	err error
}

// stop stops the swarm without blocking. Waiters receive the error from the first call.
func (l *lifetime) stop(err error) {
	if errors.Is(err, context.Canceled) {
		err = errAborted // avoid implying that the client's own context was cancelled
	}
	l.mu.Lock()
	l.err = cmp.Or(l.err, err)
	l.mu.Unlock()
	l.cancel()
}

func (l *lifetime) isStopped() bool { return l.ctx.Err() != nil }

// failure returns the error that stopped the swarm, or nil if it is still running.
func (l *lifetime) failure() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.err == nil && l.isStopped() {
		return errAborted
	}
	return l.err
}

// await blocks until step is closed. If ctx is cancelled or the swarm stops first, it returns the cause.
func (l *lifetime) await(ctx context.Context, step <-chan struct{}) error {
	select {
	case <-step:
	case <-ctx.Done():
	case <-l.ctx.Done():
	}

	switch {
	case chans.IsClosed(step):
		return nil
	case ctx.Err() != nil:
		return context.Cause(ctx)
	}
	return l.failure()
}

// meter returns the blob's progress meter. Clients keep waiting as long as it records any of these events:
//
//   - data arrives from the upstream, or from a neighbour in response to a request;
//   - the blob is waiting for a rate limit, or is queued behind downloads that are making progress;
//   - a parent's heartbeat or a busy neighbour's response reports such an event.
func (l *lifetime) meter() *progress.Meter { return progress.From(l.ctx) }
