package main

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// callTimeout limits the total duration of the engine calls in one reconciliation round. It also limits each call
	// to the node.
	callTimeout = 30 * time.Second
	// pullTimeout limits the duration of a pull, so that a hung pull does not block other images.
	pullTimeout    = time.Hour
	nodeRetryDelay = 2 * time.Second
	// The delay after a failed pull doubles from minBackoff to maxBackoff.
	minBackoff, maxBackoff = 5 * time.Second, time.Minute
	// setupTTL is how long the engine's configuration is cached. Querying it is slow, because the engine runs several
	// subprocesses.
	setupTTL = time.Minute
)

// A node is a client for the local p2pd, which tells the worker which images to pull and tag.
type node interface {
	EngineOrders(ctx context.Context, r p2pengineapi.Report) (p2pengineapi.Orders, error)
	mirror(ctx context.Context) (engineconfig.Mirror, error)
}

// A worker runs the reconciliation loop. In each round, it compares the engine's state with the state requested by the
// node (its orders), corrects any differences, and reports the result. Because every round reads the current state,
// restarts of p2pd, p2pengine or the engine need no special handling. Pulls run in the background and can span several
// rounds.
type worker struct {
	node    node
	connect func(context.Context) (driver, error)
	space   spaceCheck
	log     *slog.Logger

	engine      driver // nil until an engine has responded
	setup       setup
	setupReadAt time.Time
	orders      p2pengineapi.Orders
	tags        tagList
	pull        *pull // nil if no pull is in flight
	failures    map[oci.Image]failure
	problem     string // most recently logged problem
}

// A pull is an in-flight image pull, which runs in its own goroutine.
type pull struct {
	image  oci.Image
	cancel context.CancelFunc
	done   chan struct{}
	err    error // set before done is closed
}

// A failure holds an image's last pull error and retry state.
type failure struct {
	text    string // error message; empty while a retry is in progress
	delays  backoff.ExponentialBackOff
	retryAt time.Time
}

func newWorker(n node, connect func(context.Context) (driver, error), space spaceCheck, log *slog.Logger) *worker {
	return &worker{node: n, connect: connect, space: space, log: log, failures: map[oci.Image]failure{}}
}

// run reconciles until ctx is done, then waits for any in-flight pull to stop.
func (w *worker) run(ctx context.Context) {
	var report p2pengineapi.Report
	for ctx.Err() == nil {
		stopHeartbeat := startHeartbeat(ctx, w.node, report)
		report = w.round(ctx)
		stopHeartbeat()

		orders, err := w.exchange(ctx, report)
		switch {
		case err == nil:
			w.orders = orders
			w.logProblem(report.Error)
		case !errors.Is(err, context.Canceled):
			// Drop the stale orders. Otherwise, the worker would revert any tag that an operator changes manually while
			// the node is down.
			w.orders = p2pengineapi.Orders{Naming: w.orders.Naming}
			w.logProblem(err.Error())
			_ = sleep.For(ctx, nodeRetryDelay)
		}
	}

	if w.pull != nil {
		<-w.pull.done
	}
}

// exchange sends a report and blocks until the node responds with orders. It returns context.Canceled if the in-flight
// pull finishes first.
func (w *worker) exchange(ctx context.Context, report p2pengineapi.Report) (p2pengineapi.Orders, error) {
	ctx, cancel := context.WithTimeout(ctx, p2pengineapi.MaxWait+callTimeout)
	defer cancel()

	if p := w.pull; p != nil {
		go func() {
			select {
			case <-p.done:
				cancel()
			case <-ctx.Done():
			}
		}()
	}

	orders, err := w.node.EngineOrders(ctx, report)
	if err != nil {
		return orders, err
	}
	return orders, orders.Validate()
}

// logProblem logs a problem with the node or the engine, unless it is the same as the previous problem. An empty text
// means that the problem has been resolved.
func (w *worker) logProblem(text string) {
	switch {
	case text == w.problem:
	case text == "":
		w.log.Info("node and engine are reachable again")
	default:
		w.log.Warn("cannot reach the node or the container engine; retrying", slog.String("error", text))
	}
	w.problem = text
}

// round runs one iteration of the reconciliation loop and returns a report for the node. It may move tags, and start or
// cancel a pull.
func (w *worker) round(ctx context.Context) p2pengineapi.Report {
	w.collectPull()
	report, err := w.reconcile(ctx)
	if err != nil {
		report = p2pengineapi.Report{Error: err.Error()}
	} else {
		w.startPull(ctx, report.Images)
	}

	report.Version = w.orders.Version
	if w.engine != nil {
		report.Engine = w.engine.name()
	}
	return report
}

// reconcile applies the requested tags to images that the engine already has, and reports the engine's images, tags and
// running containers.
func (w *worker) reconcile(ctx context.Context) (p2pengineapi.Report, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	if err := w.refreshSetup(ctx); err != nil {
		return p2pengineapi.Report{}, err
	}

	w.setup.naming = w.orders.Naming
	w.tags.refresh(ctx, w.engine, w.setup, w.orders, w.log)

	s := store{w.engine, w.setup, w.setup.aliases(w.tags.names), w.tags.names}
	report := p2pengineapi.Report{NoMirror: w.setup.noMirror, Images: map[oci.Image]p2pengineapi.ImageState{}}
	report.OtherSnapshotter = w.setup.otherSnapshotter
	report.NoTagList = w.tags.failed

	for _, order := range w.orders.Images {
		found, err := s.find(ctx, order.Image)
		if err != nil {
			return p2pengineapi.Report{}, err
		}

		beingPulled := w.pull != nil && w.pull.image == order.Image // the pull may still be renaming the image
		if found.id == "" || beingPulled {
			report.Images[order.Image] = p2pengineapi.ImageState{Error: w.failures[order.Image].text}
			continue
		}

		state := p2pengineapi.ImageState{Present: true}
		moved, err := s.moveTags(ctx, found, order)
		if err != nil {
			state.Error = err.Error()
		}
		for _, name := range moved {
			w.log.Info("tag moved", slog.String("tag", name), slog.String("digest", order.Image.Digest.String()))
		}
		report.Images[order.Image] = state
	}

	err := s.reportTags(ctx, w.orders, &report)
	if err != nil {
		return p2pengineapi.Report{}, err
	}

	if len(w.setup.naming.Listen) == 0 {
		return report, nil // the containers' names in the farm are unknown until the node's first orders arrive
	}
	report.Running, err = s.running(ctx, w.orders)
	return report, err
}

// refreshSetup reloads w.setup if it is older than setupTTL, connecting to the engine first if necessary.
func (w *worker) refreshSetup(ctx context.Context) error {
	if time.Since(w.setupReadAt) < setupTTL {
		return nil
	}

	m, err := w.node.mirror(ctx)
	if err != nil {
		return err
	}

	if w.engine == nil {
		if w.engine, err = w.connect(ctx); err != nil {
			return err
		}
		w.log.Info("engine found", slog.String("engine", w.engine.name()))
	}

	s, err := w.engine.describe(ctx, m)
	if err != nil {
		return err
	}
	if s.registry, err = netip.ParseAddrPort(m.Address); err != nil {
		return err
	}

	w.setup = s
	w.setupReadAt = time.Now()
	return nil
}

func (w *worker) isOrdered(i oci.Image) bool {
	return slices.ContainsFunc(w.orders.Images, func(o p2pengineapi.Order) bool { return o.Image == i })
}

// collectPull records the result of a finished pull, or cancels the pull if its image is no longer requested.
func (w *worker) collectPull() {
	maps.DeleteFunc(w.failures, func(i oci.Image, _ failure) bool { return !w.isOrdered(i) })

	p := w.pull
	if p == nil {
		return
	}

	name := slog.String("image", p.image.String())
	if !w.isOrdered(p.image) {
		p.cancel()
		<-p.done
		w.pull = nil
		w.log.Info("pull cancelled", name)
		return
	}

	select {
	case <-p.done:
	default:
		return
	}

	w.pull = nil
	if p.err == nil {
		delete(w.failures, p.image)
		w.log.Info("image pulled", name)
		return
	}

	f := w.failures[p.image]
	f.text = p.err.Error()
	f.retryAt = time.Now().Add(f.delays.NextBackOff())
	w.failures[p.image] = f
	w.log.Warn("cannot pull an image", name, slog.Any("error", p.err))
}

// startPull starts a background pull of the first missing image that is not waiting to be retried. It also resets that
// image's entry in states, to clear any previous error. It does nothing if another pull is in progress.
func (w *worker) startPull(ctx context.Context, states map[oci.Image]p2pengineapi.ImageState) {
	next := slices.IndexFunc(w.orders.Images, func(o p2pengineapi.Order) bool {
		return o.Pull && !states[o.Image].Present && !time.Now().Before(w.failures[o.Image].retryAt)
	})
	if w.pull != nil || next < 0 {
		return
	}

	order := w.orders.Images[next]
	delays := backoff.ExponentialBackOff{InitialInterval: minBackoff, Multiplier: 2, MaxInterval: maxBackoff}
	if last, ok := w.failures[order.Image]; ok {
		delays = last.delays
	}
	states[order.Image] = p2pengineapi.ImageState{}
	w.failures[order.Image] = failure{delays: delays}

	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	p := &pull{image: order.Image, cancel: cancel, done: make(chan struct{})}
	w.pull = p

	s := store{engine: w.engine, setup: w.setup}
	grant := order.Grant
	go func() {
		defer close(p.done)
		defer cancel()

		p.err = w.space.check(s.setup, order.Bytes)
		if p.err == nil {
			p.err = s.pull(ctx, order.Image, grant)
		}

		if p.err == nil {
			// Flush the pulled data to disk now, so that the first container does not have to wait for these writes.
			// The engine unmounts an overlayfs while creating a container, which syncs the underlying file system.
			// Errors are ignored because this is only an optimization.
			for _, dir := range w.space.dirs(s.setup) {
				_ = flush(dir)
			}
		}

		if p.err != nil && grant != "" { // redact the secret: the error is logged and sent to other hosts
			p.err = errors.New(strings.ReplaceAll(p.err.Error(), grant, "GRANT"))
		}
	}()
}
