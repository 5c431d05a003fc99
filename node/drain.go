package node

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// ErrOnlyTrusted means that a node cannot drain because no other trusted node runs, which could take over its vote.
var ErrOnlyTrusted = errors.New("no other trusted node runs: make another node trusted first, with p2pctl node trust")

// drainPause is the time between two checks of what a drain waits for.
const drainPause = 200 * time.Millisecond

// A drainer takes this node out of service, so that its host can be switched off without a failed pull. The node stays in
// gossip as draining, and serves its own engine. It is active again after cancel, and after its next start.
type drainer struct {
	n     *Node
	begin chan struct{} // receives a value when run has to hand over what the node has

	changing sync.Mutex // held by start and cancel

	mu      sync.Mutex
	active  bool               // the node drains, or has drained
	waiting string             // what has to happen before the host can be switched off; "" for nothing
	stop    context.CancelFunc // ends the work of run; nil while there is none
}

func newDrainer(n *Node) *drainer { return &drainer{n: n, begin: make(chan struct{}, 1)} }

// change starts a drain of this node or, with cancel, ends it. It does not wait for the drain to finish. waiting says what
// must happen before the host can be switched off; "" means nothing. It fails as start and cancel do.
func (d *drainer) change(ctx context.Context, cancel bool) (waiting string, err error) {
	d.changing.Lock()
	defer d.changing.Unlock()
	if cancel {
		return "", d.cancel(ctx)
	}
	err = d.start(ctx)
	_, waiting = d.status()
	return waiting, err
}

// status reports whether the node drains, and what has to happen before its host can be switched off; "" means nothing.
func (d *drainer) status() (active bool, waiting string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.active, d.waiting
}

// start reserves one of the farm's drain slots in the catalog, announces that the node drains, and lets run do the rest. It
// does nothing when the node drains already. It fails with ErrOnlyCopy or ErrOnlyTrusted when no other node can take over,
// and as catalog.ReserveDrain does. After an error the node is as before.
func (d *drainer) start(ctx context.Context) error {
	if active, _ := d.status(); active {
		return nil
	}
	n := d.n
	others := n.directory.Others()
	switch {
	case len(others) == 0 && n.store.Usage().Hosted > 0:
		return ErrOnlyCopy
	case len(others) > 0 && n.catalog.IsVoter() && !slices.ContainsFunc(others, func(m member.Member) bool { return n.isTrusted(m.ID) }):
		return ErrOnlyTrusted
	}
	if err := n.catalog.ReserveDrain(ctx, n.id, n.boot); err != nil {
		return err
	}
	if err := n.gossip.Leave(ctx); err != nil {
		return errors.Join(err, d.cancel(context.WithoutCancel(ctx)))
	}
	n.directory.update() // the copies go by the ring without this node
	n.log.Info("node drains")
	d.mu.Lock()
	d.active, d.waiting = true, "the drain begins"
	d.mu.Unlock()
	d.begin <- struct{}{}
	return nil
}

// cancel releases this node's drain slot in the catalog, stops the handover, and makes the node active again. It fails, and
// changes nothing, when the slot cannot be released.
func (d *drainer) cancel(ctx context.Context) error {
	n := d.n
	if err := n.catalog.ReleaseDrain(ctx, n.id); err != nil {
		return err
	}
	d.mu.Lock()
	d.active, d.waiting = false, ""
	if d.stop != nil {
		d.stop()
	}
	d.mu.Unlock()
	select {
	case <-d.begin: // run has not seen it yet
	default:
	}
	if n.gossip.Self().State != member.Draining {
		return nil
	}
	err := n.gossip.UpdateSelf(func(m *member.Member) { m.State = member.Active })
	n.directory.update()
	n.log.Info("node is active again")
	return err
}

// run hands over what this node has each time when a drain begins, until ctx ends.
func (d *drainer) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-d.begin:
		}
		working, stop := context.WithCancel(ctx)
		d.mu.Lock()
		d.stop = stop
		active := d.active
		d.mu.Unlock()
		if active {
			d.handOver(working)
		}
		stop()
	}
}

// handOver blocks until another node has this node's vote, other nodes have copies of its hosted blobs, and transfers have
// ended. It waits for transfers for at most Config.StopGrace, and then marks the node as drained. It returns early when ctx
// ends. The vote goes first: a host that fails during the copying then does not cost the quorum.
func (d *drainer) handOver(ctx context.Context) {
	n, began := d.n, time.Now()
	d.await(ctx, func() string {
		if n.catalog.IsVoter() && len(n.directory.Others()) > 0 {
			return "another node takes over the vote in the catalog"
		}
		return ""
	})
	d.setWaiting(ctx, "hosted content is copied to other nodes")
	d.await(ctx, func() string {
		if err := n.replicas.HandOver(ctx); err != nil {
			return err.Error()
		}
		return ""
	})
	copied := time.Now()
	d.await(ctx, func() string {
		if !n.engine.Idle() && time.Since(copied) < n.cfg.StopGrace { // other nodes continue without this one
			return "transfers end"
		}
		return ""
	})
	if ctx.Err() == nil {
		d.setWaiting(ctx, "")
		n.log.Info("node has drained: its host can be switched off", slog.Duration("took", time.Since(began)))
	}
}

// await calls check until it returns "" or ctx ends. Until then, status returns the latest result of check.
func (d *drainer) await(ctx context.Context, check func() string) {
	for waiting := check(); waiting != "" && ctx.Err() == nil; waiting = check() {
		d.setWaiting(ctx, waiting)
		select {
		case <-ctx.Done():
		case <-time.After(drainPause):
		}
	}
}

// setWaiting changes the result of status, unless the drain was cancelled.
func (d *drainer) setWaiting(ctx context.Context, waiting string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if ctx.Err() == nil {
		d.waiting = waiting
	}
}
