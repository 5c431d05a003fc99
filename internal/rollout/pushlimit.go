package rollout

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	maxPushes      = 1024 // active or queued pushes across all repositories
	parallelPushes = 16   // active pushes per repository
)

var errTooManyPushes = errors.New("too many pushes are waiting to be processed")

// A pushLimiter limits how many pushes are processed concurrently. Each repository has a separate limit, so that a busy
// repository cannot delay the others. The zero value is ready to use.
type pushLimiter struct {
	mu      sync.Mutex
	pending []*pendingPush // oldest first
}

type pendingPush struct {
	repo   oci.Repository
	slots  chan struct{} // semaphore shared by all pushes to repo
	cancel context.CancelCauseFunc
}

// do waits for a free slot for repo, calls handle, and returns its error. If more than maxPushes are pending, it
// cancels the oldest push of the busiest repository, so that a flood does not affect other repositories.
func (l *pushLimiter) do(ctx context.Context, repo oci.Repository, handle func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	p := &pendingPush{repo: repo, slots: make(chan struct{}, parallelPushes), cancel: cancel}
	l.add(p)
	defer l.remove(p)

	select {
	case p.slots <- struct{}{}:
		defer func() { <-p.slots }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	err := handle(ctx)
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// add queues p and gives it the semaphore for p.repo. If the queue overflows, it cancels the busiest repository's
// oldest push.
func (l *pushLimiter) add(p *pendingPush) {
	l.mu.Lock()
	defer l.mu.Unlock()

	counts := map[oci.Repository]int{p.repo: 1}
	for _, other := range l.pending {
		counts[other.repo]++
		if other.repo == p.repo {
			p.slots = other.slots
		}
	}

	l.pending = append(l.pending, p)
	if len(l.pending) > maxPushes {
		dropped := slices.MaxFunc(l.pending, func(a, b *pendingPush) int { return counts[a.repo] - counts[b.repo] })
		dropped.cancel(errTooManyPushes)
		l.pending = slices.DeleteFunc(l.pending, func(other *pendingPush) bool { return other == dropped })
	}
}

func (l *pushLimiter) remove(p *pendingPush) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pending = slices.DeleteFunc(l.pending, func(other *pendingPush) bool { return other == p })
}
