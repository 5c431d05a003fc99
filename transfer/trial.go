package transfer

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/transfer/ingest"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A trial reads the upstream in parallel with a slow swarm, which is the only way to tell a slow root from a slow
// network. Its bytes cross the internet twice, so the successor first rules out that it is busy itself, and that the
// delay is already over (ADR 45).

const (
	// trialGain is how many times faster than the swarm the upstream must be for a successor to take over. A second
	// connection on a shared network link gets at most as much as the first.
	trialGain = 3
	// confirmTime is how long a swarm must stay slow before a trial.
	confirmTime = 3 * time.Second
	// maxWriteTime is how long a disk needs for blockSize bytes at crawlRate.
	maxWriteTime = time.Second * blockSize / crawlRate
)

var errTrialLost = errors.New("the upstream is not significantly faster than peers")

// tryUpstream runs a trial, or returns search.ErrNoTrial. If the upstream is clearly faster than the swarm, this node
// takes over and the slow nodes stop. Otherwise the read ends with errTrialLost.
func (s *blobSwarm) tryUpstream(ctx context.Context, delay search.Delay, slow []string) error {
	if s.trials.isPaused(delay) || !s.confirmDelay(ctx, delay) {
		return search.ErrNoTrial
	}
	end, ok := s.trials.begin(ctx, delay)
	if !ok {
		return search.ErrNoTrial
	}
	x := s.local.current()
	claim, err := s.tracker.Claim(ctx, tracker.ClaimRequest{Digest: s.digest, HasPieces: x != nil, Final: true})
	if err != nil {
		end(false)
		return err
	}
	s.traffic.Trials.Add(1)
	switch {
	case x == nil:
	case delay.InDownload: // the root still sends what it has
		x.ExpectKnown()
	default:
		x.SetBypassed(delay.Node)
	}
	reader := s.newReader()
	reader.SetTrial(true)

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// The last piece ends ctx a moment before the reader has counted it.
	reading, readEnded := context.WithCancel(context.WithoutCancel(ctx))
	var judge sync.WaitGroup
	judge.Go(func() {
		won := s.judgeTrial(reading, delay, reader)
		end(won || s.local.isWhole()) // a trial that the end of the blob has cut short shows nothing
		if won {
			reader.SetTrial(false)
			for _, id := range slow {
				s.announceTakeOver(id, true)
			}
			return
		}
		if x != nil {
			x.SetBypassed("")
		}
		cancel(errTrialLost)
	})
	err = s.readUpstream(ctx, claim, reader)
	readEnded()
	judge.Wait()
	return err
}

// confirmDelay watches the swarm for a while, and reports whether it is still as slow as delay says. A host whose disk
// or CPU is busy confirms no rate, and waits longer before it confirms a silence.
func (s *blobSwarm) confirmDelay(ctx context.Context, delay search.Delay) bool {
	writeTime, err := s.store.TimeWrite(blockSize) // when all disks stall, this waits for as long as the root does
	if err != nil {
		return false
	}
	if delay.IsUpstreamUnresponsive() {
		start, patience := time.Now(), min(timing.MinPatience+4*writeTime+s.peers.CPUDelay(), timing.MaxPatience)
		return s.awaitDelay(ctx, delay, patience) && !s.life.meter().Report().Moved.After(start)
	}

	before, inAllBefore := s.deliveredBytes(delay), s.traffic.ReceivedBytes.Load()
	if !s.awaitDelay(ctx, delay, confirmTime) || writeTime > maxWriteTime || s.peers.IsShortOfCPU() {
		return false
	}
	delivered := s.deliveredBytes(delay) - before
	if x := s.local.current(); x != nil && x.MissingBytes() <= delivered {
		return false // the wait is cheaper than a second copy
	}
	if !delay.InDownload { // all blobs share this node's network link
		delivered = s.traffic.ReceivedBytes.Load() - inAllBefore
	}
	limit := min(2*delay.Rate, crawlRate) * confirmTime.Seconds()
	return float64(delivered-blockSize) <= limit // one piece may have been nearly complete before
}

// awaitDelay waits for a duration, and reports whether the delay has lasted for all of it.
func (s *blobSwarm) awaitDelay(ctx context.Context, delay search.Delay, duration time.Duration) bool {
	const step = 50 * time.Millisecond // many timers, because few of them are late on a busy host
	for end := time.Now().Add(duration); time.Now().Before(end); {
		due := time.Now().Add(step)
		if sleep.For(ctx, step) != nil || !s.isDelayed(delay) {
			return false
		}
		s.peers.NotePause(time.Since(due))
	}
	return true
}

// isDelayed reports whether this node still waits for the live root that delay names, and for the same reason.
func (s *blobSwarm) isDelayed(delay search.Delay) bool {
	chain, p := s.rootPath.chain()
	if len(chain) == 0 || chain[len(chain)-1] != delay.Node || s.peers.StatusOf(delay.Node) != peers.Responsive {
		return false
	}
	if delay.InDownload {
		return p.slowDownload && (p.downloadRate == 0) == delay.IsUpstreamUnresponsive()
	}
	return s.local.current().LagsBehindRoot()
}

// deliveredBytes returns a total of the blob's whole pieces that grows as fast as the slow part of the swarm works. For
// a slow download these are the pieces that the root has read, and otherwise those that peers have sent to this node.
func (s *blobSwarm) deliveredBytes(delay search.Delay) int64 {
	if delay.InDownload {
		return s.local.rootBytes.Load()
	}
	return s.traffic.Origins.PeerBytes(s.digest)
}

// judgeTrial blocks until a trial is decided, and reports whether this node has won. ctx ends with the trial's read.
//
// Only verified and stored pieces win, against those that the swarm delivers in the same time. The bytes on the socket
// can only end a hopeless trial early, because one piece takes long on a slow link.
func (s *blobSwarm) judgeTrial(ctx context.Context, delay search.Delay, reader *ingest.Reader) (won bool) {
	before := s.deliveredBytes(delay)
	for {
		isOver := sleep.For(ctx, timing.Tick) != nil
		if delay.IsUpstreamUnresponsive() && !isOver && !s.isDelayed(delay) {
			return false // the upstream was silent for everybody
		}
		arrived, took := reader.Arrived()
		if arrived == 0 { // the wait for the first byte does not count
			before = s.deliveredBytes(delay)
		}
		stored, delivered := reader.Stored(), s.deliveredBytes(delay)-before
		isPromising := float64(arrived) > trialGain*delay.Rate*took.Seconds()
		isUndecided := took < timing.MinPatience || (isPromising && stored == 0)
		if isUndecided && !isOver {
			continue
		}
		won = isPromising && stored > trialGain*delivered
		s.log.Info("tried the upstream as an alternative source because the download from peers was slow",
			slog.String("peer", delay.Node), slog.Bool("faster", won),
			slog.Int64("swarm_bytes", delivered), slog.Int64("upstream_bytes", stored))
		return won
	}
}

// A trialGate lets a node run one trial at a time, with a pause after one that was lost. Neither applies beside a root
// that gets nothing, because few bytes can then be read twice.
type trialGate struct {
	turn     *semaphore.Weighted
	lastLost atomic.Pointer[time.Time]
}

func (g *trialGate) isPaused(delay search.Delay) bool {
	lost := g.lastLost.Load()
	return !delay.IsUpstreamUnresponsive() && lost != nil && time.Since(*lost) < timing.TrialPause
}

// begin waits for the trials before this one, and reports whether it may start. If so, the caller must call end.
func (g *trialGate) begin(ctx context.Context, delay search.Delay) (end func(won bool), ok bool) {
	if delay.IsUpstreamUnresponsive() {
		return func(bool) {}, true
	}
	if g.turn.Acquire(ctx, 1) != nil {
		return nil, false
	}
	if g.isPaused(delay) {
		g.turn.Release(1)
		return nil, false
	}
	return func(won bool) {
		if !won {
			g.lastLost.Store(new(time.Now()))
		}
		g.turn.Release(1)
	}, true
}
