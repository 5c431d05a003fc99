package catalog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/latency"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A Catalog is this node's handle to the farm's catalog.
type Catalog struct {
	state.Reader // queries the leader or, for stale reads, any server

	cfg     Config
	deps    Deps
	log     *slog.Logger
	metrics requestMetrics
	members *members // the other servers and their latest replies
	local   *localReplica
	voters  *voterManager // active while this node is the leader
	outage  *outage       // makes requests fail fast while there is no quorum
	pending *pendingEvents
	pollNow chan struct{} // signaled when a request needs to know which voters are reachable

	observer    Observer // set by Run before this node can become the leader
	hasSetAside bool     // cached result of hasSetAside

	lastRoute atomic.Pointer[route] // last known leader and voters; used if no server is reachable
	readiness atomic.Pointer[error] // the result of Ready
	lost      atomic.Bool           // see checkLost
	starting  atomic.Bool           // see awaitStart
	stopping  atomic.Bool           // StepDown was called
}

// Errors returned by catalog requests. Match them with errors.Is.
var (
	// ErrNoQuorum means that no leader responded in time. The caller may retry later.
	ErrNoQuorum = oci.ErrNoQuorum
	// ErrUncertain means that a write was sent to the leader, but its outcome is unknown. It also matches ErrNoQuorum.
	ErrUncertain = fmt.Errorf("%w: the write may have been applied", ErrNoQuorum)
	// ErrTwoCatalogs means that the farm has two catalogs with user data. In this state, neither catalog can report a
	// blob as unused, because the other catalog may still reference it.
	ErrTwoCatalogs = errors.New(
		"the farm has two catalogs: " +
			"run `p2pctl catalog restore --force` on a server that has the catalog you want to keep")

	errAgent   = fmt.Errorf("%w: this node is an agent: run the command on a server", oci.ErrDenied)
	errStopped = errors.New("the catalog is closed")
	// errNotLeader means that a node did not execute the request, for example because it is not the leader. The request
	// can be retried on another node.
	errNotLeader = errors.New("not the leader")
)

// Open reads the node's identity from cfg.Dir, which it creates if necessary. It starts no goroutines; the caller must
// call Run or Close.
func Open(cfg Config, deps Deps, log *slog.Logger) (*Catalog, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}

	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("open catalog: %w", err)
	}
	id, err := loadIdentity(cfg.Dir)
	if err != nil {
		return nil, fmt.Errorf("open catalog: %w", err)
	}

	if deps.Latency == nil {
		deps.Latency = &latency.Meter{}
	}
	if deps.AnnounceWritten == nil {
		deps.AnnounceWritten = func(string) {}
	}
	if deps.Disk == nil {
		deps.Disk = unwatchedDisk{}
	}
	deps.clocks = &clocks{own: cfg.now, readings: map[string]clockReading{}}

	pending, err := openPending(cfg.Dir)
	if err != nil {
		log.Error("cannot read the pending events", slog.Any("error", err))
	}

	ms := &members{cfg: cfg, deps: deps, replies: map[string]cachedReply{}}
	l := newLocalReplica(cfg, deps, log, id, ms.confirm)
	c := &Catalog{
		cfg:     cfg,
		deps:    deps,
		log:     log,
		metrics: newRequestMetrics(),
		members: ms,
		local:   l,
		voters: &voterManager{
			cfg:     cfg,
			farm:    deps.Farm,
			log:     log,
			local:   l,
			members: ms,
			due:     make(chan struct{}, 1),
		},
		outage:  openOutage(cfg.Dir),
		pending: pending,
		pollNow: make(chan struct{}, 1),
	}
	c.Reader = c.query
	c.starting.Store(true)
	c.hasSetAside = hasSetAside(cfg)
	c.announceWritten(id) // must precede gossip, so that the first message has the catalog ID

	return c, nil
}

// Register registers the gRPC service that other nodes call.
func (c *Catalog) Register(s grpc.ServiceRegistrar) {
	catalogpb.RegisterCatalogServer(s, &server{catalog: c})
}

// Run serves the catalog until ctx is done. It starts the replica in Config.Dir if there is one, and otherwise joins or
// bootstraps a catalog. If observer is not nil, it is notified of pushes and pulls while this node is the leader. Run
// must be called only once, and closes the Catalog before returning.
//
// Run continues if the replica fails to start, because the node can still serve pulls. It returns dirguard.ErrReplaced
// if the data directory is replaced.
func (c *Catalog) Run(ctx context.Context, observer Observer) error {
	c.observer = observer
	defer time.AfterFunc(startupGrace, func() { c.starting.Store(false) }).Stop()

	c.local.resume(ctx)
	<-c.local.changing

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return c.serveStreams(ctx) })
	group.Go(func() error { return c.poll(ctx) })
	group.Go(func() error { return c.maintain(ctx) })
	if c.cfg.Server {
		group.Go(func() error { return c.supervise(ctx) })
		group.Go(func() error { return c.voters.run(ctx) })
		group.Go(func() error { return c.becomeReady(ctx) })
		group.Go(func() error { return c.announce(ctx) })
		group.Go(func() error { return c.tendEvents(ctx) })
		group.Go(func() error { return c.sendPending(ctx) })
		group.Go(func() error { return c.savePending(ctx) })
	}
	err := errors.Join(group.Wait(), c.Close())

	c.local.changing <- struct{}{} // wait for any change in progress
	if r := c.local.detach(); r != nil {
		err = errors.Join(err, r.close(true)) // transfer leadership while the Raft streams are still open
	}
	return err
}

// Close prevents operations such as Restore from changing this node's identity or replica. It does not stop Run. Close
// is idempotent and always returns nil.
func (c *Catalog) Close() error {
	c.local.stop.Do(func() { close(c.local.stopped) })
	return nil
}

// ID returns the ID of the catalog that this node belongs to, or "" while it belongs to none. It does not block.
func (c *Catalog) ID() string { return c.local.identity().Catalog }

// StepDown prepares this node for shutdown. It reports to the other servers that the node is stopping, so that they no
// longer rely on its vote. If this node is the leader, StepDown also transfers leadership so that writes need not wait
// for an election. It blocks until the transfer completes or fails.
func (c *Catalog) StepDown() {
	c.stopping.Store(true)
	if r := c.local.current(); r != nil {
		r.stepDown()
	}
}
