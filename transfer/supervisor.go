package transfer

import (
	"context"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/ingest"
)

const (
	// slowRateThreshold is the rate, in bytes per second, below which a transfer is slow enough for a trial. With a
	// higher threshold, a busy LAN or a distant upstream would trigger unnecessary trials.
	slowRateThreshold = 4 << 20
	// minRateSampleBytes is the number of bytes that must arrive before a rate is calculated. Sources that send nothing
	// are detected by timeouts instead.
	minRateSampleBytes = 64 << 10
)

// supervise runs periodic work until ctx is done. It triggers a check of each swarm about every timing.Tick, so that
// swarms need no timers of their own. It also triggers heartbeats, announces changes in this node's health, and closes
// connections to nodes that have left.
func (mgr *Manager) supervise(ctx context.Context) {
	announced := false
	var lastHeartbeat, lastCleanUp time.Time
	for ctx.Err() == nil {
		swarms := mgr.swarms()
		for _, s := range swarms {
			chans.Notify(s.ticks)
		}

		if time.Since(lastHeartbeat) >= timing.Heartbeat {
			lastHeartbeat = time.Now()
			for _, s := range swarms {
				s.rootPath.sendHeartbeats()
			}
		}

		if impaired := mgr.store.Unwritable(); impaired != announced && mgr.setImpaired != nil {
			announced = impaired
			mgr.setImpaired(impaired)
		}

		if time.Since(lastCleanUp) >= timing.HintTTL {
			lastCleanUp = time.Now()
			mgr.closeUnused()
		}

		mgr.awaitTick(ctx, len(swarms) == 0)
	}
}

// awaitTick blocks until the next check is due. It records the timer's latency as a measure of CPU contention.
func (mgr *Manager) awaitTick(ctx context.Context, isIdle bool) {
	// Check less often on a busy host, to leave CPU time for other nodes that may share the host.
	period := max(timing.Tick, mgr.peers.HedgeDelay()/4, mgr.peers.CPUDelay()/4)
	var started <-chan struct{}
	if isIdle {
		period = timing.HintTTL
		started = mgr.started
	}

	due := time.Now().Add(period)
	select {
	case <-ctx.Done():
	case <-started:
	case <-mgr.diskFailed:
	case <-time.After(period):
		mgr.peers.RecordPause(time.Since(due))
	}
}

// A peerRateMonitor measures throughput from peers while this node lags behind the root. It considers only pieces that
// the root has already downloaded, so a slow upstream does not affect the result.
type peerRateMonitor struct {
	since    time.Time // start of the sample; zero unless this node lags behind the root
	received int64     // total bytes received across all blobs at the start of the sample
}

// measure returns the recent download rate in bytes per second, and whether it is too slow. The rate covers all blobs,
// because they share the network link. measure returns 0, false if the sample is too small or this node has caught up
// with the root.
func (w *peerRateMonitor) measure(r *resources, x *exchange.Exchange) (rate float64, isSlow bool) {
	if !x.LagsBehindRoot() {
		*w = peerRateMonitor{}
		return 0, false
	}

	now := peerRateMonitor{since: time.Now(), received: r.peers.Received() + r.traffic.UpstreamBytes.Load()}
	if w.since.IsZero() {
		*w = now
	}

	before := *w
	waited := now.since.Sub(before.since)
	timeout := timing.MinHedgeDelay + r.peers.CPUDelay()
	if waited < timeout || now.received-before.received < minRateSampleBytes {
		return 0, false
	}

	*w = now
	rate = float64(now.received-before.received) / waited.Seconds()
	isNearlyDone := float64(x.MissingBytes()) < rate*timeout.Seconds()
	return rate, rate < slowRateThreshold && !isNearlyDone
}

// minTrialRemainder is the minimum remaining download time that justifies a trial. If all hosts share one link, a trial
// takes bandwidth from the root. It lasts about a second, so it extends the download by at most 5%.
const minTrialRemainder = 20 * time.Second

// A downloadMonitor measures a root's download from the upstream.
type downloadMonitor struct {
	pace                pace      // the latest result
	since, lastProgress time.Time // start of the sample, and arrival of the latest byte
	before, bytes       int64     // values of Flow.Bytes at since and lastProgress
}

// measure updates w.pace, given the number of bytes remaining. It averages the rate over periods of length timeout, and
// considers the upstream unresponsive if no data arrives for that long.
func (w *downloadMonitor) measure(flow ingest.Flow, remaining int64, timeout time.Duration) {
	now := time.Now()
	bytes := flow.Bytes
	restart := downloadMonitor{since: now, lastProgress: now, before: bytes, bytes: bytes}
	isUnresponsive := w.pace == pace{slowDownload: true}
	hasProgressed := bytes > w.bytes
	isFast := float64(bytes-w.before) >= slowRateThreshold*timeout.Seconds()

	if w.since.IsZero() { // the upstream may have stalled before the first measurement
		restart.lastProgress = now.Add(-flow.UnresponsiveFor)
	}
	if w.since.IsZero() || isFast || (isUnresponsive && hasProgressed) {
		*w = restart
		return
	}

	if hasProgressed {
		w.lastProgress = now
		w.bytes = bytes
	}

	switch took := now.Sub(w.since); {
	case now.Sub(w.lastProgress) >= timeout:
		w.pace = pace{slowDownload: true}
	case took >= timeout:
		rate := max(1, float64(bytes-w.before)/took.Seconds())
		restart.lastProgress = w.lastProgress
		if float64(remaining) > rate*minTrialRemainder.Seconds() {
			restart.pace = pace{slowDownload: true, downloadRate: int64(rate)}
		}
		*w = restart
	}
}
