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

// A trial is a speculative upstream download that runs in parallel with a slow swarm. It is the only way to distinguish
// a slow root from a slow network. Trials duplicate internet traffic, so the successor starts one only if the delay
// persists and its own host is not overloaded (ADR 45).

const (
	// minTrialSpeedup is the factor by which a trial must outperform the swarm for the successor to take over. The
	// margin prevents a takeover when a shared link is the bottleneck, since the trial is then no faster than the
	// root's download.
	minTrialSpeedup = 3
	// confirmTime is how long a swarm must stay slow before a trial.
	confirmTime = 3 * time.Second
	// maxWriteTime is the time limit for a test write of blockSize bytes. A node with a slower disk runs no trial.
	maxWriteTime = time.Second * blockSize / slowRateThreshold
)

var errTrialLost = errors.New("the upstream is not significantly faster than peers")

// runTrial downloads from the upstream in parallel with a slow swarm. If the upstream is clearly faster, this node
// takes over from the slow nodes. Otherwise the download is cancelled with errTrialLost. runTrial returns
// search.ErrNoTrial if a trial is not currently justified.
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
	case delay.InDownload: // the root can still send the pieces it has already downloaded
		x.ExpectKnown()
	default:
		x.SetBypassed(delay.Node)
	}

	reader := s.newReader()
	reader.SetTrial(true)

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	// Give evaluateTrial its own context, so that its result includes the last piece. Storing that piece cancels ctx
	// before the reader has counted it.
	reading, readEnded := context.WithCancel(context.WithoutCancel(ctx))
	var evaluation sync.WaitGroup
	evaluation.Go(func() {
		won := s.evaluateTrial(reading, delay, reader)
		end(won || s.local.isWhole()) // don't back off if the blob completed during the trial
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

// confirmDelay reports whether the delay persists long enough to justify a trial. A busy local disk or CPU may be the
// real cause of the delay. On a busy host, confirmDelay therefore ignores a low rate and waits longer for an
// unresponsive upstream.
func (s *blobSwarm) confirmDelay(ctx context.Context, delay search.Delay) bool {
	writeTime, err := s.store.TimeWrite(blockSize) // blocks during a disk stall, which may also affect the root
	if err != nil {
		return false
	}

	if delay.IsUpstreamUnresponsive() {
		start := time.Now()
		timeout := min(timing.MinHedgeDelay+4*writeTime+s.peers.CPUDelay(), timing.MaxHedgeDelay)
		return s.awaitDelay(ctx, delay, timeout) && !s.life.meter().Report().LastProgress.After(start)
	}

	before := s.deliveredBytes(delay)
	totalBefore := s.traffic.ReceivedBytes.Load()
	if !s.awaitDelay(ctx, delay, confirmTime) || writeTime > maxWriteTime || s.peers.IsCPUStarved() {
		return false
	}

	delivered := s.deliveredBytes(delay) - before
	if x := s.local.current(); x != nil && x.MissingBytes() <= delivered {
		return false // the blob is almost complete, so a trial is not worthwhile
	}

	if !delay.InDownload { // count all blobs, since they share this node's network link
		delivered = s.traffic.ReceivedBytes.Load() - totalBefore
	}
	limit := min(2*delay.Rate, slowRateThreshold) * confirmTime.Seconds()
	return float64(delivered-blockSize) <= limit // allow for one piece that was already in flight
}

// awaitDelay reports whether the delay persists for the given duration.
func (s *blobSwarm) awaitDelay(ctx context.Context, delay search.Delay, duration time.Duration) bool {
	const step = 50 * time.Millisecond // short, so that enough timers fire to detect CPU contention
	for end := time.Now().Add(duration); time.Now().Before(end); {
		due := time.Now().Add(step)
		if sleep.For(ctx, step) != nil || !s.isDelayed(delay) {
			return false
		}
		s.peers.RecordPause(time.Since(due))
	}
	return true
}

// isDelayed reports whether delay still applies: delay.Node is still the root, is responsive, and is slow for the
// reason recorded in delay.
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

// deliveredBytes returns the swarm's progress in bytes, counting only finished pieces. If delay.InDownload is set, it
// measures the root's download. Otherwise it measures the data received from peers.
func (s *blobSwarm) deliveredBytes(delay search.Delay) int64 {
	if delay.InDownload {
		return s.local.rootBytes.Load()
	}
	return s.traffic.Origins.PeerBytes(s.digest)
}

// evaluateTrial monitors a trial and reports whether it was fast enough for this node to take over. The caller cancels
// ctx when the trial's download stops.
//
// evaluateTrial compares the pieces that the trial and the swarm delivered in the same period. Because a single piece
// can take a long time, it also checks the byte rate to abandon a slow trial early.
func (s *blobSwarm) evaluateTrial(ctx context.Context, delay search.Delay, reader *ingest.Reader) (won bool) {
	before := s.deliveredBytes(delay)
	for {
		isOver := sleep.For(ctx, timing.Tick) != nil
		if delay.IsUpstreamUnresponsive() && !isOver && !s.isDelayed(delay) {
			return false // the root's download has resumed or the root has changed
		}

		arrived, took := reader.Arrived()
		if arrived == 0 { // exclude the time to first byte
			before = s.deliveredBytes(delay)
		}

		stored := reader.Stored()
		delivered := s.deliveredBytes(delay) - before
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

// A trialGate allows one trial at a time on a node and enforces a backoff after an unsuccessful trial. Neither
// restriction applies if the root is receiving no data from the upstream, because a trial then duplicates almost no
// traffic.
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
