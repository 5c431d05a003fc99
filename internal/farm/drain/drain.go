// Package drain takes a node out of service so that its host can be shut down.
//
// A server is drained once the other live servers form a quorum and hold enough replicas of its blobs. If they cannot,
// the drain fails and the node returns to service, rather than waiting for missing hosts. An agent only needs to finish
// its transfers. A drained node still serves its local container engine, and returns to service after [Drainer.Cancel]
// or a restart.
//
// A [Drainer] runs the steps that other packages provide in [Deps], and is safe for concurrent use. Start reading at
// [Drainer.Start].
package drain

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/support/iolock"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// voteTimeout is how long to wait for the other servers to form a quorum without this server.
	voteTimeout  = 15 * time.Second
	pollInterval = 100 * time.Millisecond
)

// Deps holds the steps of a drain that other packages implement.
type Deps struct {
	// Leave announces that this node is draining, which takes it out of the ring. Rejoin undoes that.
	Leave  func(context.Context) error
	Rejoin func() error
	// CanLose returns nil if the other live voters form a quorum without this server. The field is nil on agents.
	CanLose func() error
	// HandOver blocks until other servers have enough replicas of this node's blobs. The field is nil on agents.
	HandOver func(context.Context) error
	// Idle reports whether all transfers have finished. Grace limits the wait for transfers, since peers can switch to
	// other sources.
	Idle  func() bool
	Grace time.Duration
}

// Progress is the state of a drain. At most one field is set. The zero value means that the node is in service.
type Progress struct {
	Drained bool   // the host can be switched off
	Waiting string // the condition being awaited, such as "transfers end"
	Failed  string // why the last drain failed; the node is in service again
}

// OutOfService reports whether the node is draining or has drained.
func (p Progress) OutOfService() bool { return p.Drained || p.Waiting != "" }

// A Drainer drains the node that it runs on.
type Drainer struct {
	deps Deps
	log  *slog.Logger

	controlMu iolock.Mutex // held by Start, Cancel and Close
	stop      func()       // cancels the running drain and waits for it

	mu       sync.Mutex
	progress Progress
}

// New returns a Drainer for a node that is in service. The caller must call Close.
func New(deps Deps, log *slog.Logger) *Drainer {
	return &Drainer{deps: deps, log: log, stop: func() {}}
}

// Progress returns the current state of the drain.
func (d *Drainer) Progress() Progress {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.progress
}

func (d *Drainer) setProgress(p Progress) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.progress = p
}

// Start begins a drain in the background. Cancelling ctx does not stop it. If the node is already drained, Start
// repeats the checks, because other hosts may have failed since.
func (d *Drainer) Start(ctx context.Context) {
	d.controlMu.Lock()
	defer d.controlMu.Unlock()

	if d.Progress().Waiting != "" {
		return
	}

	d.stop()
	d.setProgress(Progress{Waiting: "the farm has stopped assigning blobs to this node"})

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var running sync.WaitGroup
	running.Go(func() { d.run(ctx) })
	d.stop = func() {
		cancel()
		running.Wait()
	}
}

// Cancel puts the node back into service.
func (d *Drainer) Cancel() error {
	d.controlMu.Lock()
	defer d.controlMu.Unlock()

	d.stop()
	wasOutOfService := d.Progress().OutOfService()
	d.setProgress(Progress{})
	if !wasOutOfService {
		return nil
	}

	d.log.Info("node is back in service")
	return d.deps.Rejoin()
}

// Close stops a running drain. The node stays out of service.
func (d *Drainer) Close() {
	d.controlMu.Lock()
	defer d.controlMu.Unlock()
	d.stop()
}

func (d *Drainer) run(ctx context.Context) {
	d.log.Info("node is draining")
	began := time.Now()
	err := d.drain(ctx)
	if ctx.Err() != nil {
		return
	}

	if err == nil {
		d.log.Info("node is drained and its host can be shut down", slog.Duration("took", time.Since(began)))
		d.setProgress(Progress{Drained: true})
		return
	}

	d.log.Warn("drain failed", slog.Any("error", err))
	if err := d.deps.Rejoin(); err != nil {
		d.log.Error("cannot return the node to service after a failed drain", slog.Any("error", err))
	}
	d.setProgress(Progress{Failed: err.Error()})
}

// drain takes this node out of service. It leaves the ring and, on a server, hands over its catalog duties and
// replicas. It then waits up to Deps.Grace for transfers to finish.
func (d *Drainer) drain(ctx context.Context) error {
	if err := d.deps.Leave(ctx); err != nil {
		return err
	}
	if d.deps.HandOver != nil {
		if err := d.handOver(ctx); err != nil {
			return err
		}
	}

	d.setProgress(Progress{Waiting: "transfers end"})
	poll(ctx, d.deps.Grace, d.deps.Idle)
	return nil
}

// handOver moves this server's hosted blobs to other servers. It first waits until the catalog no longer needs this
// server, so that quorum survives if this server crashes during the long copy.
func (d *Drainer) handOver(ctx context.Context) error {
	if err := d.awaitQuorum(ctx); err != nil {
		return err
	}
	d.setProgress(Progress{Waiting: "the hosted images have been copied to other servers"})
	if err := d.deps.HandOver(ctx); err != nil {
		return fmt.Errorf("cannot move hosted images to other servers: %w", err)
	}
	return d.awaitQuorum(ctx) // another server may have failed during the copy
}

// awaitQuorum waits up to voteTimeout for the other servers to form a quorum without this server.
func (d *Drainer) awaitQuorum(ctx context.Context) error {
	d.setProgress(Progress{Waiting: "the other servers form a quorum"})

	var err error
	poll(ctx, voteTimeout, func() bool {
		err = d.deps.CanLose()
		return err == nil
	})
	if err != nil {
		return fmt.Errorf("the catalog needs this server to maintain quorum: %w", err)
	}
	return nil
}

// poll calls the done function until it returns true, the time limit elapses or ctx is cancelled.
func poll(ctx context.Context, limit time.Duration, done func() bool) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for !done() {
		if sleep.For(ctx, pollInterval) != nil {
			return
		}
	}
}
