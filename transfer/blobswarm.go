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
	opening  state = iota // opening any copy of the blob on disk
	serving               // serving existing pieces without fetching the rest
	fetching              // searching for a source and fetching pieces from peers
	reading               // downloading missing pieces from the upstream as the swarm's root
	storing               // committing the completed blob to the store
	seeding               // serving the whole blob
)

// nearlyDone is the fraction of a blob's pieces after which a fetch runs to completion even if no client is waiting.
const nearlyDone = 0.9

// A blobSwarm is this node's membership in the swarm for one blob. It is a state machine, and only the run goroutine
// changes its state.
type blobSwarm struct {
	*resources
	digest  oci.Digest
	log     *slog.Logger
	nodeCtx context.Context //nolint:containedctx // ends when the node stops

	life     *lifetime
	demand   *demand
	rootPath *rootPath
	local    *localBlob
	children children
	reader   atomic.Pointer[upstreamRead] // non-nil in the reading state
	// fromUpstream is true while this node downloads the blob from the upstream, and after that download succeeds.
	fromUpstream atomic.Bool
	rateLimited  atomic.Bool // this node's latest download from the upstream failed with status 429
	isTooSlow    atomic.Bool // this node has left the download to its successor; see shouldLeaveDownload

	// Events received by run.
	ticks      chan struct{}      // the swarm is due for a check
	readers    chan *upstreamRead // receives an upstream download when it starts, and nil when it stops
	registered chan bool          // signals registration with a parent; true if the parent is in another zone
	// Events sent by run.
	delays chan search.Delay // tells the search that its sources are too slow
	stored chan struct{}     // closed once the store has accepted or rejected the blob
	closed chan struct{}     // closed when the blob's files are closed

	// Accessed only by run.
	state      state
	gateway    bool
	fetchBegan time.Time // zero until the fetching state is entered
	peerRate   peerRateMonitor
	download   downloadMonitor
}

// newBlobSwarm returns a swarm for blob d. Call run to start it.
func newBlobSwarm(node context.Context, r *resources, d oci.Digest) *blobSwarm {
	s := &blobSwarm{
		resources:  r,
		digest:     d,
		log:        r.log.With(slog.String("digest", d.String())),
		nodeCtx:    node,
		life:       &lifetime{},
		demand:     newDemand(r.isHosted, r.upstreams.Reprioritize),
		rootPath:   &rootPath{self: r.cfg.Self.ID},
		ticks:      make(chan struct{}, 1),
		readers:    make(chan *upstreamRead),
		registered: make(chan bool),
		delays:     make(chan search.Delay),
		stored:     make(chan struct{}),
		closed:     make(chan struct{}),
	}

	meter, release := r.meters.Acquire(d.String())
	s.life.ctx, s.life.cancel = context.WithCancel(progress.With(node, meter))
	context.AfterFunc(s.life.ctx, release)

	s.local = newLocalBlob(r, d, s.life, s.rootPath, s.log)
	return s
}

// run runs the state machine and returns once the swarm's files are closed. If previous is non-nil, an earlier swarm
// may still be using the blob's files, so run waits for previous to be closed before opening them.
func (s *blobSwarm) run(previous <-chan struct{}) {
	s.life.stop(s.runStates(previous))
	s.local.close()
	if previous != nil {
		<-previous
	}
	close(s.closed)
}

// runStates steps through the states and returns the error that stopped the swarm.
func (s *blobSwarm) runStates(previous <-chan struct{}) error {
	if err := s.runState(opening, func(ctx context.Context) error { return s.open(ctx, previous) }); err != nil {
		return err
	}

	if !s.local.isWhole() && !s.demand.isStarted() {
		if err := s.runState(serving, s.awaitDemand); err != nil {
			return err
		}
	}

	if !s.local.isWhole() {
		s.fetchBegan = time.Now()
		if err := s.runState(fetching, s.fetch); err != nil {
			return err
		}
	}

	_ = s.runState(storing, s.commit)
	return s.runState(seeding, func(ctx context.Context) error { return chans.Wait(ctx, nil) })
}

// runState enters the given state and runs step in a goroutine. It handles events while it waits, because step may
// block on the network or a hung disk.
func (s *blobSwarm) runState(next state, step func(context.Context) error) error {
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

// enter changes the state, and reports this node's new role to the exchange and to registered peers.
func (s *blobSwarm) enter(next state) {
	s.state = next
	s.download = downloadMonitor{}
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

// commit moves the blob into the store. If that fails, the swarm continues to serve the blob from the open file.
func (s *blobSwarm) commit(context.Context) error {
	defer close(s.stored)
	if err := s.local.commit(s.demand.origin()); err != nil {
		s.log.Warn("cannot store a blob", slog.Any("error", err))
	}
	return nil
}

// check stops the swarm if it is no longer used. While the blob is incomplete, it also detects a frozen disk and
// stalled or slow sources, so that the fetch can fail over.
func (s *blobSwarm) check() {
	if s.life.isStopped() { // a hung disk can keep a stopped swarm from exiting
		return
	}

	x := s.local.current()
	if x != nil {
		x.Notify() // neighbours may have become unresponsive
		if s.isInUse(x) {
			s.demand.keepFor(0)
		}
	}
	if x != nil && !s.local.isWhole() {
		s.checkRestoredPieces(x)
	}

	idleFor := timing.Linger
	if s.state == serving || s.state == seeding {
		idleFor = timing.SeedTime
	}
	switch {
	case s.demand.closeIfIdle(idleFor):
		s.life.stop(errAbandoned)
	case s.local.isWhole():
	case s.store.IsPersistentlyHung():
		_ = s.local.checkDisk(errDiskHung)
	case s.state == reading:
		s.checkNeighbours(x)
		s.checkDownload(x)
	case s.state == fetching:
		s.checkParent(x)
	}
}

// checkRestoredPieces keeps readers from waiting forever for pieces left by an interrupted download. It allows the
// pieces to be served once the fetch has run for timing.VerificationWait, and retries verification when all pieces are
// present.
func (s *blobSwarm) checkRestoredPieces(x *exchange.Exchange) {
	if !s.fetchBegan.IsZero() && time.Since(s.fetchBegan) >= timing.VerificationWait {
		s.local.markReached(s.local.listed, s.local.released)
	}
	if x.Pieces().Full() { // verify again: a failed sync may have marked pieces as unverified
		s.local.BlobComplete()
	}
}

// isInUse reports whether the swarm is serving peers or has almost finished its fetch. Such a swarm stays open even if
// it has no registered users (see demand.add).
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

// checkNeighbours makes the root fall back to the upstream for pieces that its neighbours have but fail to send.
func (s *blobSwarm) checkNeighbours(x *exchange.Exchange) {
	timeout := 2*s.peers.HedgeDelay() + s.peers.CPUDelay()
	if s.demand.IsHosted() { // there is no upstream to fall back to, so wait longer
		timeout = timing.IdleTimeout
	}
	if x != nil && !s.store.IsHung() && time.Since(s.life.meter().Report().LastProgress) > timeout {
		x.MarkStalled()
	}
	s.reader.Load().CheckGaps()
}

// checkDownload measures this node's download from the upstream. If it is slow, registered peers are notified so that
// the successor can start a trial.
func (s *blobSwarm) checkDownload(x *exchange.Exchange) {
	reader := s.reader.Load()
	flow := s.upstreams.Flow(s.demand.Access().Repository)
	if !reader.IsRequesting() || flow.Limited || !s.hasEgress() {
		s.download = downloadMonitor{}
	} else {
		remaining := s.demand.ManifestSize()
		if x != nil {
			remaining = x.List.Size() - int64(x.List.Known())*x.List.PieceSize()
		}
		s.download.measure(flow, remaining, flow.HedgeDelay+s.peers.CPUDelay())
	}

	s.rootPath.setOwnPace(s.download.pace)
}

// checkParent notifies the search if the transfer from the swarm's root has stalled or is too slow.
func (s *blobSwarm) checkParent(x *exchange.Exchange) {
	chain, p := s.rootPath.chain()
	if len(chain) == 0 {
		return
	}

	delay := search.Delay{Node: chain[len(chain)-1]}
	hasLimit := p.throttled || s.peers.Download.Rate() > 0
	report := s.life.meter().Report()
	report.Timeout += timing.IdleTimeout // give the root time to report an upstream timeout

	switch {
	case time.Now().After(report.Deadline(timing.IdleTimeout)):
		root, _ := s.members.Lookup(delay.Node)
		delay.Stalled = oci.FarmError("the node " + root.Label() + " is not sending any data")
	case p.slowDownload:
		delay.Rate = float64(p.downloadRate)
		delay.InDownload = true
	case x == nil || hasLimit || s.demand.IsHosted(), s.exchanges.IsBacklogged():
		// Discard the measurement, because a low rate would not be the root's fault. For example, an upload backlog
		// delays this node's own piece requests.
		s.peerRate = peerRateMonitor{}
		return
	default:
		var isSlow bool
		if delay.Rate, isSlow = s.peerRate.measure(s.resources, x); !isSlow {
			return
		}
	}

	if delay.Stalled == nil && !delay.IsUpstreamUnresponsive() && s.peers.IsCPUStarved() {
		return // this host may be the bottleneck
	}

	select {
	case s.delays <- delay:
	default: // the search is busy; retry at the next check
	}
}
