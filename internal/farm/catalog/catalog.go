package catalog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/latency"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A Catalog is this node's access to the farm's catalog. The node keeps a replica, or it asks the nodes that keep one, or
// it waits until it learns of a catalog. The leader decides which nodes keep a replica.
type Catalog struct {
	state.Reader // asks the leader, or any voter

	cfg     Config
	parts   Parts
	log     *slog.Logger
	meters  meters
	members *members      // the other nodes and their latest answers
	local   *localReplica // this node's own replica
	voters  *voterManager // works while this node leads
	outage  *outage       // whether a search for the leader is worthwhile
	rights  *rightsRecord // which voters are too old to answer for logins
	openAt  atomic.Uint64 // the rightsIndex at which Grant last found no access control
	pollNow chan struct{} // has a value while a request needs to know which voters answer
	limits  sync.Map      // node ID to a *rate.Limiter, see limitMember

	stamps atomic.Pointer[catalogpb.Stamps] // which Grants are outdated; nil until this node has heard of any
}

// errStopped means that the catalog has been closed.
var errStopped = errors.New("the catalog is closed")

// Open reads the node's identity from cfg.Dir and creates the directory and the identity when they are missing. It fails when cfg
// is invalid, or the identity cannot be read, parsed or written. It starts nothing and founds nothing. The caller calls Run, or
// Close when it does not run the Catalog.
func Open(cfg Config, parts Parts, log *slog.Logger) (*Catalog, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("open catalog: %w", err)
	}
	id, err := loadIdentity(cfg.Dir, !cfg.NoSync)
	if err != nil {
		return nil, fmt.Errorf("open catalog: %w", err)
	}
	if parts.Latency == nil {
		parts.Latency = &latency.Meter{}
	}
	ms := &members{cfg: cfg, parts: parts, answers: map[string]answer{}}
	l := newLocalReplica(cfg, parts, log, id, ms.confirm)
	c := &Catalog{
		cfg: cfg, parts: parts, log: log, meters: newMeters(), members: ms, local: l,
		voters: &voterManager{cfg: cfg, farm: parts.Farm, trusted: parts.Trusted, log: log, local: l, members: ms, due: make(chan struct{}, 1)},
		outage: openOutage(cfg.Dir), rights: openRightsRecord(cfg), pollNow: make(chan struct{}, 1),
	}
	c.Reader = c.ask
	return c, nil
}

// Register adds the service through which other nodes use this one.
func (c *Catalog) Register(s grpc.ServiceRegistrar) {
	catalogpb.RegisterCatalogServer(s, &server{catalog: c})
}

// Run starts the replica that the directory has, if any, and serves until ctx ends. It returns when everything has stopped, with
// an error when the replica cannot be started or closed, or the listener for raft streams fails. Run closes the Catalog. Call it
// once.
func (c *Catalog) Run(ctx context.Context) error {
	if err := c.local.resume(); err != nil {
		return errors.Join(fmt.Errorf("run catalog: %w", err), c.Close())
	}
	<-c.local.changing
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return c.serveStreams(ctx) })
	group.Go(func() error { return c.poll(ctx) })
	group.Go(func() error { return c.follow(ctx) })
	group.Go(func() error { return c.voters.manageVoters(ctx) })
	err := errors.Join(group.Wait(), c.Close())
	c.rights.save()
	c.local.changing <- struct{}{} // a change that is under way ends first
	if r := c.local.detach(); r != nil {
		err = errors.Join(err, r.close(true)) // its streams end last: raft hands the leadership over through them
	}
	return err
}

// Close makes later changes of this node's identity or replica fail, such as Found and Restore. It does not stop Run. It always
// returns nil, and may be called twice.
func (c *Catalog) Close() error {
	c.local.stop.Do(func() { close(c.local.stopped) })
	return nil
}

// ID returns the ID of the catalog that this node belongs to, or "" while it belongs to none. It does not block.
func (c *Catalog) ID() string { return c.local.identity().Catalog }

// Errors of requests to the catalog. Match them with errors.Is.
var (
	// ErrNoQuorum means that no leader answered in time. The caller may try again later.
	ErrNoQuorum = errors.New("the catalog has no quorum")
	// ErrUncertain means that a write was sent to the leader, and that it is not known whether it was done. It matches
	// ErrNoQuorum too.
	ErrUncertain = fmt.Errorf("%w: the write may have been done", ErrNoQuorum)
	// ErrTwoFarms means that members of another farm are here. The catalog then does not say which content is unused,
	// because the other farm may need it.
	ErrTwoFarms = errors.New("two farms have met: run `p2pctl leave` on the nodes of one of them")
	// ErrQuorum means that the catalog works, so it is not replaced.
	ErrQuorum = errors.New("the catalog has a quorum, so it is not replaced")
	// ErrNoReplica means that this node has no content of the catalog to continue with.
	ErrNoReplica = errors.New("this node has no replica of the catalog: use a voter, or `p2pctl catalog restore` or `recover`")
	// errNotLeader means that a node has not carried out the request, for example because it does not lead. Another node may.
	errNotLeader = errors.New("not the leader")
)
