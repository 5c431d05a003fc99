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
	// errAbandoned ends a swarm that nobody uses.
	errAbandoned = errors.New("all clients have stopped waiting for the blob")
	// errEnded is returned to clients when this node ends their fetch.
	errEnded = oci.FarmError("this node stopped the download")
	// errPieceLost ends a swarm whose partial file has lost a piece after the digest was proven. Its clients go on with
	// a new swarm.
	errPieceLost = fmt.Errorf("%w: a piece of the blob is corrupt on disk", errEnded)
)

// A lifetime is the context of one swarm, together with the error that has ended it. Any part of the swarm may end it.
type lifetime struct {
	ctx    context.Context //nolint:containedctx // swarms outlive the requests that started them
	cancel context.CancelFunc

	mu  sync.Mutex
	err error
}

// end ends the swarm without blocking. All waiters get the error of the first call.
func (l *lifetime) end(err error) {
	if errors.Is(err, context.Canceled) {
		err = errEnded // it was cancelled by this node, not by the client that gets the error
	}
	l.mu.Lock()
	l.err = cmp.Or(l.err, err)
	l.mu.Unlock()
	l.cancel()
}

func (l *lifetime) hasEnded() bool { return l.ctx.Err() != nil }

// failure returns why the swarm has ended, and nil while it lives.
func (l *lifetime) failure() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.err == nil && l.hasEnded() {
		return errEnded
	}
	return l.err
}

// await blocks until step is closed. If ctx or the swarm ends first, it returns the cause.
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

// meter returns the meter of the blob's progress on this node. A client waits for as long as it counts these events:
//
//   - bytes of the blob arrive from the upstream, or from a neighbour in response to a request;
//   - the blob is queued: for a rate limit, or behind downloads that make progress;
//   - a parent's heartbeat, or the response of a busy neighbour, reports such an event.
func (l *lifetime) meter() *progress.Meter { return progress.From(l.ctx) }
