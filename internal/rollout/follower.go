package rollout

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// planTTL is how old the plan may be when a node uses it to resolve an unpinned tag. It limits how long the node
	// can remain unaware of a new pin.
	planTTL = time.Second
	// shortPlanTimeout is how long a request for an unpinned tag waits for the plan after follower.graceUntil has
	// passed.
	shortPlanTimeout = 250 * time.Millisecond
	// readRetryDelay is the minimum delay before retrying a failed read of the plan.
	readRetryDelay = 100 * time.Millisecond
)

// A follower holds this node's copy of the plan, and reads the plan from the catalog when a caller needs a newer one.
// Concurrent callers share one read.
type follower struct {
	cfg     Config
	read    func(ctx context.Context, known []byte) (catalog.Plan, error)
	wanted  chan struct{} // signals that a caller needs a new read
	updated chan struct{} // signals that the plan has changed

	// isWritten reports whether an operator has restored or modified the catalog. It is called only while the plan has
	// formerRules.
	isWritten func() bool

	saving sync.Mutex
	saved  *imagePlan // the plan in Config.File

	mu   sync.Mutex
	last readResult
	// graceUntil is the end of the grace period, during which requests for unpinned tags wait up to Config.PlanTimeout
	// for the plan and retry failed reads. Afterwards, they wait at most shortPlanTimeout, so that a catalog outage
	// does not stall pulls. It is zero while reads are succeeding.
	graceUntil time.Time
	// firstPlanDeadline is the deadline shared by all requests that wait for the first plan. The first such request
	// sets it.
	firstPlanDeadline time.Time
	hasPlan           bool      // a plan was loaded from the leader or Config.File
	readStarted       time.Time // start time of the read in progress, or zero
}

type readResult struct {
	plan  *imagePlan // the previous plan if err is set
	began time.Time
	err   error
	next  chan struct{} // closed when the next read completes
}

var errNotRead = errors.New("the catalog has not been read yet")

// newFollower returns a follower initialized from cfg.File. If the file is missing or corrupt, the plan starts empty.
func newFollower(cfg Config, read func(context.Context, []byte) (catalog.Plan, error)) *follower {
	stored := &imagePlan{}
	if raw, err := os.ReadFile(cfg.File); err != nil || json.Unmarshal(raw, stored) != nil {
		stored = &imagePlan{}
	}
	stored.Hash = nil // force the first read to replace the plan, since the file has no checksum

	return &follower{
		cfg:        cfg,
		read:       read,
		wanted:     make(chan struct{}, 1),
		updated:    make(chan struct{}, 1),
		saved:      stored,
		hasPlan:    !stored.isEmpty(),
		graceUntil: time.Now().Add(cfg.PlanTimeout),
		last:       readResult{plan: stored, err: errNotRead, next: make(chan struct{})},
	}
}

// run reads the plan on demand until ctx is done. It invokes the changed callback before any caller sees a new plan.
func (f *follower) run(ctx context.Context, changed func(old, now *imagePlan)) {
	f.restartGrace()
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.wanted:
		}

		if f.readOnce(ctx, changed) != nil {
			_ = sleep.For(ctx, readRetryDelay)
		}
	}
}

// readOnce reads the plan and wakes all waiting callers. If the read fails, it keeps the previous plan, drops any
// expired entries, and returns the error.
func (f *follower) readOnce(ctx context.Context, changed func(old, now *imagePlan)) error {
	f.mu.Lock()
	old := f.last
	now := readResult{plan: old.plan, began: justAfter(old.began), next: make(chan struct{})}
	f.readStarted = now.began
	f.mu.Unlock()

	// Check before reading, so that the plan cannot come from the empty catalog that preceded a restore.
	known, former := old.plan.Hash, old.plan.Former
	if !former.isEmpty() && f.isWritten() {
		known, former = nil, formerRules{}
	}

	found, err := f.read(ctx, known)
	now.err = err
	if err != nil { // the leader normally expires entries; fall back to the local clock
		now.plan = old.plan.withoutExpired()
	} else if !bytes.Equal(found.Hash, known) {
		now.plan = parsePlan(found)
		now.plan.Former = former
		now.plan.rememberEarlier(old.plan)
	}

	if now.plan != old.plan {
		changed(old.plan, now.plan)
		defer chans.Notify(f.updated)
	}

	f.mu.Lock()
	defer f.mu.Unlock()

	if now.succeeded() {
		f.graceUntil = time.Time{}
		f.hasPlan = true
	} else if f.graceUntil.IsZero() {
		f.graceUntil = now.began
	}

	f.last = now
	f.readStarted = time.Time{}
	close(old.next)
	return err
}

func (r readResult) succeeded() bool { return r.err == nil }

// restartGrace starts a new grace period (see graceUntil) if the most recent attempt to read the plan from the catalog
// failed. Call it when the catalog may have become reachable, so that tag requests wait for a current plan instead of
// quickly falling back to the cached copy.
func (f *follower) restartGrace() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.last.succeeded() {
		f.graceUntil = time.Now().Add(f.cfg.PlanTimeout)
	}
}

// lacksPlan reports whether this node has yet to load a plan from the catalog or from disk.
func (f *follower) lacksPlan() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.hasPlan
}

// awaitFirstPlan blocks until this node has a plan. All calls share one deadline, which is timing.FirstPlanWait after
// the first request arrived.
func (f *follower) awaitFirstPlan(ctx context.Context, arrived time.Time) {
	f.mu.Lock()
	f.firstPlanDeadline = cmp.Or(f.firstPlanDeadline, arrived.Add(timing.FirstPlanWait))
	ctx, cancel := context.WithDeadline(ctx, f.firstPlanDeadline)
	f.mu.Unlock()
	defer cancel()
	for f.lacksPlan() && ctx.Err() == nil {
		f.fresh(ctx)
	}
}

// latest returns the result of the most recent attempt to read the plan. It does not block.
func (f *follower) latest() readResult {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.last
}

// fresh waits for a read that begins after this call, and returns its result. The plan then includes every change that
// was committed before the call.
func (f *follower) fresh(ctx context.Context) readResult {
	f.mu.Lock()
	after := justAfter(cmp.Or(f.readStarted, f.last.began))
	f.mu.Unlock()
	return f.since(ctx, after)
}

// justAfter returns the current time, or the nanosecond after t if the clock has not advanced beyond t.
func justAfter(t time.Time) time.Time {
	if now := time.Now(); now.After(t) {
		return now
	}
	return t.Add(time.Nanosecond)
}

// since returns the result of a read that began at or after t, starting a new read if necessary. If ctx is done first,
// it returns the last known plan along with the context's error.
func (f *follower) since(ctx context.Context, t time.Time) readResult {
	for {
		f.mu.Lock()
		r := f.last
		running := f.readStarted
		f.mu.Unlock()
		if !r.began.Before(t) {
			return r
		}

		if running.Before(t) {
			chans.Notify(f.wanted)
		}
		select {
		case <-r.next:
		case <-ctx.Done():
			r.err = context.Cause(ctx)
			return r
		}
	}
}

// pinned returns the digest to which tag is pinned, if any. It always confirms a cached pin with the leader. If the
// leader has not responded within Config.PlanTimeout of the request's arrival, it falls back to the cached plan.
func (f *follower) pinned(ctx context.Context, tag oci.Image, arrived time.Time) (oci.Digest, bool) {
	f.mu.Lock()
	r := f.last
	graceUntil := f.waitDeadline(arrived)
	f.mu.Unlock()

	from, deadline := arrived, arrived.Add(f.cfg.PlanTimeout)
	_, wasPinned := r.plan.Pins[tag]
	if !wasPinned {
		from = arrived.Add(-planTTL)
		if r.succeeded() && !r.began.Before(from) {
			return r.plan.Former.pinned(tag)
		}
		if graceUntil.Before(deadline) {
			deadline = graceUntil
		}
	}

	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	r = f.since(ctx, from)
	for !r.succeeded() && ctx.Err() == nil {
		if !wasPinned && !f.shouldRetryRead() {
			break
		}
		r = f.since(ctx, r.began.Add(1))
	}

	pin, ok := r.plan.Pins[tag]
	if !ok {
		return r.plan.Former.pinned(tag)
	}
	if !r.succeeded() && expired(pin.Until) { // use the local clock if the leader is unavailable
		return oci.Digest{}, false
	}
	return pin.Name.Digest, true
}

// waitDeadline returns the time at which a request for an unpinned tag stops waiting for the plan. The caller must hold
// f.mu.
func (f *follower) waitDeadline(arrived time.Time) time.Time {
	began := cmp.Or(f.readStarted, arrived)
	if f.graceUntil.IsZero() {
		return began.Add(f.cfg.PlanTimeout)
	}
	return began.Add(max(shortPlanTimeout, f.graceUntil.Sub(began)))
}

// shouldRetryRead reports whether a request for an unpinned tag should retry after failing to read the plan.
func (f *follower) shouldRetryRead() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.graceUntil.IsZero() || time.Now().Before(f.graceUntil)
}

// save atomically writes the last plan to Config.File, unless the file is up to date.
func (f *follower) save() error {
	f.saving.Lock()
	defer f.saving.Unlock()

	p := f.latest().plan
	staysEmpty := p.isEmpty() && f.saved.isEmpty()
	if p == f.saved || staysEmpty {
		return nil
	}

	raw, err := json.Marshal(p)
	if err == nil {
		err = f.cfg.DirGuard.WriteFile(f.cfg.File, raw, 0o600)
	}
	if err != nil {
		return fmt.Errorf("store pins: %w", err)
	}

	f.saved = p
	return nil
}
