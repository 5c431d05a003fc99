package transfer

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/search"
)

// A state is a phase in the life of a swarm on one node. docs/protocol.md has the diagram.
type state int

const (
	opening  state = iota // the node opens what its disk has of the blob
	serving               // it has some pieces, and nobody here wants the others
	fetching              // it searches for a source, and gets pieces from other nodes
	reading               // it is the root of the swarm, and reads the missing pieces from the upstream
	storing               // it has every piece, and moves the blob into the store
	seeding               // it serves the whole blob
)

// nearlyDone is the share of pieces above which a fetch is completed even if no client is waiting.
const nearlyDone = 0.9

// A blobSwarm is this node's membership in the swarm of one blob. The goroutine of run owns its life: only that one
// changes the state, and the node's role follows from it.
type blobSwarm struct {
	*resources
	digest oci.Digest
	log    *slog.Logger
	node   context.Context //nolint:containedctx // ends when the node stops

	life     *lifetime
	demand   *demand
	rootPath *rootPath
	local    *localBlob
	children children
	reader   atomic.Pointer[upstreamRead] // not nil in the state reading
	// fromUpstream is set while this node reads the upstream, and stays set if that completes the blob.
	fromUpstream atomic.Bool

	// Events for run.
	ticks      chan struct{}      // the swarm is due for a check
	readers    chan *upstreamRead // the fetch begins to read the upstream; nil: it has stopped
	registered chan bool          // the fetch has registered with a node; true: one in another zone
	// Events of run.
	delays chan search.Delay // for the search: its sources are too slow
	stored chan struct{}     // closed when the whole blob is in the store, or the store has refused it
	closed chan struct{}     // closed when the blob's files are closed

	// Only run uses these.
	state      state
	gateway    bool
	fetchBegan time.Time // zero before the state fetching
	crawl      crawlWatch
	download   downloadWatch
}

// newBlobSwarm returns the swarm of a blob. It does nothing before run is called, and ends with the context node.
func newBlobSwarm(node context.Context, r *resources, d oci.Digest) *blobSwarm {
	s := &blobSwarm{
		resources: r, digest: d, log: r.log.With(slog.String("digest", d.String())), node: node,
		life: &lifetime{}, demand: newDemand(r.isHosted, r.upstreams.Reprioritize),
		rootPath: &rootPath{self: r.cfg.Self.ID},
		ticks:    make(chan struct{}, 1), readers: make(chan *upstreamRead), registered: make(chan bool),
		delays: make(chan search.Delay), stored: make(chan struct{}), closed: make(chan struct{}),
	}
	meter, release := r.meters.Acquire(d.String())
	s.life.ctx, s.life.cancel = context.WithCancel(progress.With(node, meter))
	context.AfterFunc(s.life.ctx, release)
	s.local = newLocalBlob(r, d, s.life, s.rootPath, s.log)
	return s
}

// run takes the swarm through its states, and returns when its files are closed. previous is the channel closed of the
// blob's last swarm, or nil.
func (s *blobSwarm) run(previous <-chan struct{}) {
	s.life.end(s.live(previous))
	s.local.close()
	if previous != nil {
		<-previous
	}
	close(s.closed)
}

// live returns the error that ends the swarm.
func (s *blobSwarm) live(previous <-chan struct{}) error {
	if err := s.during(opening, func(ctx context.Context) error { return s.open(ctx, previous) }); err != nil {
		return err
	}
	if !s.local.isWhole() && !s.demand.isStarted() {
		if err := s.during(serving, s.awaitDemand); err != nil {
			return err
		}
	}
	if !s.local.isWhole() {
		s.fetchBegan = time.Now()
		if err := s.during(fetching, s.fetch); err != nil {
			return err
		}
	}
	_ = s.during(storing, s.commit)
	return s.during(seeding, func(ctx context.Context) error { return chans.Wait(ctx, nil) })
}

// during enters a state and runs its step. It handles the swarm's events until the step returns, because a step may
// wait for the network, or for a disk that hangs.
func (s *blobSwarm) during(next state, step func(context.Context) error) error {
	s.enter(next)
	done := make(chan error)
	go func() { done <- step(s.life.ctx) }()
	for {
		select {
		case err := <-done:
			return err
		case <-s.ticks:
			s.check()
		case s.gateway = <-s.registered:
			s.enter(s.state)
		case reader := <-s.readers:
			s.reader.Store(reader)
			if reader != nil {
				s.enter(reading)
			} else {
				s.enter(fetching)
			}
		}
	}
}

// enter changes the state, and tells the exchange and the registered nodes the role that follows from it.
func (s *blobSwarm) enter(next state) {
	s.state, s.download = next, downloadWatch{}
	s.rootPath.setOwnPace(pace{})
	s.local.setRole(exchange.Role{Passive: next < fetching, Root: next >= reading, Gateway: s.gateway})
	s.rootPath.sendHeartbeats()
}

// open opens the whole or partial blob on disk, if there is one.
func (s *blobSwarm) open(ctx context.Context, previous <-chan struct{}) error {
	if previous != nil {
		if err := chans.Wait(ctx, previous); err != nil {
			return err
		}
	}
	if err := s.local.openStored(); err != nil {
		return err
	}
	if s.local.pieceCount() == 0 && s.demand.closeUnlessStarted() {
		return fmt.Errorf("%s is no longer stored on this node: %w", s.digest, oci.ErrUnavailable)
	}
	return context.Cause(ctx)
}

func (s *blobSwarm) awaitDemand(ctx context.Context) error {
	select {
	case <-s.demand.started:
	case <-s.local.whole:
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

// commit moves the blob into the store. When that fails, the blob is still served from its open file.
func (s *blobSwarm) commit(context.Context) error {
	defer close(s.stored)
	if err := s.local.commit(s.demand.origin()); err != nil {
		s.log.Warn("cannot store a blob", slog.Any("error", err))
	}
	return nil
}

// check ends the swarm if it is no longer used. While the blob is incomplete, it also looks for a frozen disk and for
// stalled or slow sources, so that the fetch can fail over.
func (s *blobSwarm) check() {
	if s.life.hasEnded() { // its step waits for a disk that hangs
		return
	}
	x := s.local.current()
	if x != nil {
		x.Notify() // neighbours may have fallen silent
		if s.isInUse(x) {
			s.demand.keepFor(0)
		}
	}
	if x != nil && !s.local.isWhole() {
		s.checkOldPieces(x)
	}
	idleFor := timing.Linger
	if s.state == serving || s.state == seeding {
		idleFor = timing.ServeFor
	}
	switch {
	case s.demand.closeIfIdle(idleFor):
		s.life.end(errAbandoned)
	case s.local.isWhole():
	case s.store.IsFrozen():
		_ = s.local.checkDisk(errDiskHangs)
	case s.state == reading:
		s.checkNeighbours(x)
		s.checkDownload(x)
	case s.state == fetching:
		s.checkParent(x)
	}
}

// checkOldPieces ends the waits that pieces of an interrupted download cause.
func (s *blobSwarm) checkOldPieces(x *exchange.Exchange) {
	if !s.fetchBegan.IsZero() && time.Since(s.fetchBegan) >= timing.Unproven {
		s.local.reach(s.local.listed, s.local.released)
	}
	if x.Pieces().Full() { // a failed sync may have undone their verification
		s.local.BlobComplete()
	}
}

// isInUse reports whether the swarm must stay open even if its demand has no user.
func (s *blobSwarm) isInUse(x *exchange.Exchange) bool {
	if x.IsUsed() {
		return true
	}
	switch s.state {
	case serving:
		return x.NeighbourCount() > 0
	case fetching, reading, storing:
		return float64(x.Pieces().Count()) >= nearlyDone*float64(x.List.Count())
	}
	return false
}

// checkNeighbours makes a root read the pieces from the upstream that its neighbours have but fail to send.
func (s *blobSwarm) checkNeighbours(x *exchange.Exchange) {
	patience := 2*s.peers.Patience() + s.peers.CPUDelay()
	if s.demand.IsHosted() { // there is no upstream, so this ends the fetch
		patience = timing.Silence
	}
	if x != nil && !s.store.Hangs() && time.Since(s.life.meter().Report().Moved) > patience {
		x.MarkStalled()
	}
	s.reader.Load().CheckGaps()
}

// checkDownload makes a root tell the registered nodes when its download is too slow, so that its successor tries the
// upstream.
func (s *blobSwarm) checkDownload(x *exchange.Exchange) {
	reader := s.reader.Load()
	flow := s.upstreams.Flow(s.demand.Access().Repository)
	if !reader.IsRequesting() || flow.Limited || !s.hasEgress() {
		s.download = downloadWatch{}
	} else {
		remaining := s.demand.ManifestSize()
		if x != nil {
			remaining = x.List.Size() - int64(x.List.Known())*x.List.PieceSize()
		}
		s.download.measure(flow, remaining, flow.Patience+s.peers.CPUDelay())
	}
	s.rootPath.setOwnPace(s.download.pace)
}

// checkParent tells the search when the swarm of another root has stalled or is too slow.
func (s *blobSwarm) checkParent(x *exchange.Exchange) {
	chain, p := s.rootPath.chain()
	if len(chain) == 0 {
		return
	}
	delay := search.Delay{Node: chain[len(chain)-1]}
	hasLimit := p.throttled || s.peers.Download.Rate() > 0
	report := s.life.meter().Report()
	report.Timeout += timing.Silence // a root that waits for the upstream gets the time to report its error
	switch {
	case time.Now().After(report.Deadline(timing.Silence)):
		root, _ := s.members.Lookup(delay.Node)
		delay.Stalled = oci.FarmError("the node " + root.Label() + " is not sending any data")
	case p.slowDownload:
		delay.Rate, delay.InDownload = float64(p.downloadRate), true
	case x == nil || hasLimit || s.demand.IsHosted(), s.exchanges.IsBacklogged():
		// The rate says nothing about the root here: a backlog, for example, delays this node's own requests.
		s.crawl = crawlWatch{}
		return
	default:
		var crawls bool
		if delay.Rate, crawls = s.crawl.measure(s.resources, x); !crawls {
			return
		}
	}
	if delay.Stalled == nil && !delay.IsUpstreamUnresponsive() && s.peers.IsShortOfCPU() {
		return // the fault may be this host's
	}
	select {
	case s.delays <- delay:
	default: // the search is busy, and the next check tells it again
	}
}
