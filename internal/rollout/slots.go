package rollout

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

const (
	// slotLease is how long a slot remains valid without renewal. It bounds how long a dead host can delay other hosts.
	slotLease = 30 * time.Second
	// slotWait is how long one call waits for a slot.
	slotWait = 15 * time.Second
	// pullErrorGrace is how long to wait before treating a pull as failed. Until then, an error in p2pengine's report
	// may be left over from the previous attempt.
	pullErrorGrace = 3 * time.Second
)

// slots is a farm-wide semaphore that limits how many engines unpack images concurrently. It exists only in the catalog
// leader's memory. A new leader has no record of existing slots until they are renewed, so it may grant too many slots
// just after an election.
type slots struct {
	released *signal

	mu    sync.Mutex
	until map[string]time.Time // lease expiry by node ID
}

func newSlots() *slots { return &slots{released: newSignal(), until: map[string]time.Time{}} }

// acquire waits until fewer than limit other nodes hold a slot, and then grants a slot to the given node. It returns
// false after slotWait, or when ctx is done.
func (s *slots) acquire(ctx context.Context, node string, limit int) bool {
	return s.released.await(ctx, slotWait, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()

		maps.DeleteFunc(s.until, func(holder string, until time.Time) bool { return holder == node || expired(until) })
		if len(s.until) >= limit {
			return false
		}

		s.until[node] = time.Now().Add(slotLease)
		return true
	})
}

func (s *slots) renew(node string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.until[node] = time.Now().Add(slotLease)
}

func (s *slots) release(node string) {
	s.mu.Lock()
	delete(s.until, node)
	s.mu.Unlock()
	s.released.broadcast()
}

// A scheduler decides when this host's engine pulls an image. It allows one pull at a time. If the warm-up job limits
// parallelism, the scheduler first acquires a slot from the leader.
type scheduler struct {
	*env
	dispatcher *Dispatcher
	client     *client
}

// A retry holds the backoff state for an image that the engine has yet to pull.
type retry struct {
	at    time.Time
	delay time.Duration
	since time.Time // start of the warm-up job; a new job resets the backoff
}

// run schedules pulls for the images that the engine is missing, until ctx is done. Failed pulls are retried with a
// separate backoff for each image.
func (s *scheduler) run(ctx context.Context) {
	retries := map[oci.Image]retry{}
	var next warmupJob
	isAnyDue := func() bool {
		missing := s.dispatcher.missingInEngine()
		maps.DeleteFunc(retries, func(image oci.Image, r retry) bool {
			return !slices.ContainsFunc(missing, func(w warmupJob) bool {
				return w.Image == image && w.Since.Equal(r.since)
			})
		})

		i := slices.IndexFunc(missing, func(w warmupJob) bool { return !time.Now().Before(retries[w.Image].at) })
		if i >= 0 {
			next = missing[i]
		}
		return i >= 0
	}

	for ctx.Err() == nil {
		wait := time.Hour
		if len(retries) > 0 {
			wait = time.Second
		}

		if s.dispatcher.changed.await(ctx, wait, isAnyDue) {
			s.pull(ctx, next)
			delay := min(max(time.Second, 2*retries[next.Image].delay), s.cfg.PollInterval)
			retries[next.Image] = retry{at: time.Now().Add(delay), delay: delay, since: next.Since}
		}
	}
}

// pull acquires a slot if necessary, and allows the engine to pull w's image. It returns when the pull has succeeded or
// failed.
func (s *scheduler) pull(ctx context.Context, w warmupJob) {
	image := w.Image.ByDigest()
	isOver := func() bool {
		return !slices.ContainsFunc(s.dispatcher.missingInEngine(), func(m warmupJob) bool {
			return m.Image.ByDigest() == image
		})
	}

	if w.Parallel > 0 {
		release, err := s.acquireSlot(ctx, w.Parallel, isOver)
		if err != nil {
			s.log.Debug("cannot get permission from the catalog leader to start unpacking an image",
				slog.Any("error", err))
			return
		}
		defer release()
	}

	s.dispatcher.setPulling(image)
	defer s.dispatcher.setPulling(oci.Image{})

	for ctx.Err() == nil && !s.dispatcher.changed.await(ctx, pullErrorGrace, isOver) {
		if s.dispatcher.lastReport().Images[image].Error != "" {
			return
		}
	}
}

// acquireSlot blocks until the leader grants this node a slot, and then renews the slot in the background until release
// is called. limit is the total number of slots. If isUnneeded returns true before a slot is granted, acquireSlot gives
// up and returns an error.
func (s *scheduler) acquireSlot(ctx context.Context, limit int, isUnneeded func() bool) (release func(), err error) {
	request := func(ctx context.Context, action rolloutpb.SlotRequest_Action) (acquired bool, _ error) {
		q := &rolloutpb.SlotRequest{Action: action, Limit: int64(limit), Node: s.deps.Members.Self().ID}
		r, err := invokeLeader(ctx, s.client, callSlot, q)
		return r.GetAcquired(), err
	}

	for acquired := false; !acquired; {
		if isUnneeded() {
			return nil, errors.New("this host no longer needs to wait for its turn to unpack the image")
		}
		if acquired, err = request(ctx, rolloutpb.SlotRequest_ACTION_ACQUIRE); err != nil {
			return nil, err
		}
	}

	// Ignore errors from renewing or releasing the slot. Their effect lasts for at most one lease period.
	holding, stop := context.WithCancel(ctx)
	var renewals sync.WaitGroup
	renewals.Go(func() {
		for sleep.For(holding, slotLease/3) == nil {
			_, _ = request(holding, rolloutpb.SlotRequest_ACTION_RENEW)
		}
	})

	return func() {
		stop()
		renewals.Wait()
		_, _ = request(ctx, rolloutpb.SlotRequest_ACTION_RELEASE)
	}, nil
}
