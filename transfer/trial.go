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

// A trial downloads from the upstream in parallel with a slow swarm, which is the only way to tell a slow root from a
// slow network. Because this duplicates internet traffic, the successor first checks that it is not overloaded itself
// and that the delay persists (ADR 45).

const (
	// minTrialSpeedup is how many times faster than the swarm the upstream must be for a successor to take over. A
	// second connection on a shared network link gets at most as much as the first.
	minTrialSpeedup = 3
	// confirmTime is how long a swarm must stay slow before a trial.
	confirmTime = 3 * time.Second
	// maxWriteTime is the time it takes to write blockSize bytes at slowRateThreshold.
	maxWriteTime = time.Second * blockSize / slowRateThreshold
)

var errTrialLost = errors.New("the upstream is not significantly faster than peers")

// runTrial runs a trial, or returns search.ErrNoTrial. If the upstream is clearly faster than the swarm, this node
// takes over from the slow nodes. Otherwise the download is cancelled with errTrialLost.
func (s *blobSwarm) runTrial(ctx context.Context, delay search.Delay, slow []string) error {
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
	// The last piece cancels ctx just before the reader counts it, so use a separate context.
	reading, readEnded := context.WithCancel(context.WithoutCancel(ctx))
	var evaluation sync.WaitGroup
	evaluation.Go(func() {
		won := s.evaluateTrial(reading, delay, reader)
		end(won || s.local.isWhole()) // a trial cut short by the blob's completion is not a loss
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
	evaluation.Wait()
	return err
}

// confirmDelay observes the swarm and reports whether the delay persists. If the local disk or CPU is busy, it never
// confirms a low rate, and waits longer before confirming an unresponsive upstream.
func (s *blobSwarm) confirmDelay(ctx context.Context, delay search.Delay) bool {
	writeTime, err := s.store.TimeWrite(blockSize) // if all disks stall, this blocks as long as the root does
	if err != nil {
		return false
	}
	if delay.IsUpstreamUnresponsive() {
		start, timeout := time.Now(), min(timing.MinHedgeDelay+4*writeTime+s.peers.CPUDelay(), timing.MaxHedgeDelay)
		return s.awaitDelay(ctx, delay, timeout) && !s.life.meter().Report().LastProgress.After(start)
	}

	before, totalBefore := s.deliveredBytes(delay), s.traffic.ReceivedBytes.Load()
	if !s.awaitDelay(ctx, delay, confirmTime) || writeTime > maxWriteTime || s.peers.IsCPUStarved() {
		return false
	}
	delivered := s.deliveredBytes(delay) - before
	if x := s.local.current(); x != nil && x.MissingBytes() <= delivered {
		return false // waiting is cheaper than a second download
	}
	if !delay.InDownload { // all blobs share this node's network link
		delivered = s.traffic.ReceivedBytes.Load() - totalBefore
	}
	limit := min(2*delay.Rate, slowRateThreshold) * confirmTime.Seconds()
	return float64(delivered-blockSize) <= limit // one piece may have been nearly complete before
}

// awaitDelay reports whether the delay persists for the given duration.
func (s *blobSwarm) awaitDelay(ctx context.Context, delay search.Delay, duration time.Duration) bool {
	const step = 50 * time.Millisecond // sample often: even on a busy host, few timers fire late
	for end := time.Now().Add(duration); time.Now().Before(end); {
		due := time.Now().Add(step)
		if sleep.For(ctx, step) != nil || !s.isDelayed(delay) {
			return false
		}
		s.peers.RecordPause(time.Since(due))
	}
	return true
}

// isDelayed reports whether delay.Node is still the root, is responsive, and is slow for the same reason.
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

// deliveredBytes returns a byte counter that tracks the swarm's bottleneck, in whole pieces. It counts the pieces
// downloaded by the root if that download is slow, and the pieces received from peers otherwise.
func (s *blobSwarm) deliveredBytes(delay search.Delay) int64 {
	if delay.InDownload {
		return s.local.rootBytes.Load()
	}
	return s.traffic.Origins.PeerBytes(s.digest)
}

// evaluateTrial blocks until a trial is decided and reports whether this node won. ctx is cancelled when the trial's
// download stops.
//
// It compares the pieces that the trial has verified and stored with the pieces that the swarm delivered in the same
// period. The raw byte count serves only to abandon a hopeless trial early, because a single piece takes a long time on
// a slow link.
func (s *blobSwarm) evaluateTrial(ctx context.Context, delay search.Delay, reader *ingest.Reader) (won bool) {
	before := s.deliveredBytes(delay)
	for {
		isOver := sleep.For(ctx, timing.Tick) != nil
		if delay.IsUpstreamUnresponsive() && !isOver && !s.isDelayed(delay) {
			return false // the upstream was unresponsive for all nodes
		}
		arrived, took := reader.Arrived()
		if arrived == 0 { // exclude the time to first byte
			before = s.deliveredBytes(delay)
		}
		stored, delivered := reader.Stored(), s.deliveredBytes(delay)-before
		isPromising := float64(arrived) > minTrialSpeedup*delay.Rate*took.Seconds()
		isUndecided := took < timing.MinHedgeDelay || (isPromising && stored == 0)
		if isUndecided && !isOver {
			continue
		}
		won = isPromising && stored > minTrialSpeedup*delivered
		s.log.Info("tried the upstream as an alternative source because the download from peers was slow",
			slog.String("peer", delay.Node), slog.Bool("faster", won),
			slog.Int64("swarm_bytes", delivered), slog.Int64("upstream_bytes", stored))
		return won
	}
}

// A trialGate serializes a node's trials and enforces a pause after a lost trial. Neither restriction applies if the
// root is receiving no data, because little can then be downloaded twice.
type trialGate struct {
	sem      *semaphore.Weighted
	lastLost atomic.Pointer[time.Time]
}

func (g *trialGate) isPaused(delay search.Delay) bool {
	lost := g.lastLost.Load()
	return !delay.IsUpstreamUnresponsive() && lost != nil && time.Since(*lost) < timing.TrialBackoff
}

// begin waits for earlier trials and reports whether a new trial may start. If so, the caller must call end.
func (g *trialGate) begin(ctx context.Context, delay search.Delay) (end func(won bool), ok bool) {
	if delay.IsUpstreamUnresponsive() {
		return func(bool) {}, true
	}
	if g.sem.Acquire(ctx, 1) != nil {
		return nil, false
	}
	if g.isPaused(delay) {
		g.sem.Release(1)
		return nil, false
	}
	return func(won bool) {
		if !won {
			g.lastLost.Store(new(time.Now()))
		}
		g.sem.Release(1)
	}, true
}
