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
	// crawlRate is the rate, in bytes per second, below which a node waiting for pieces also tries the successor. With
	// a higher threshold, a busy LAN or a distant upstream would trigger futile trials.
	crawlRate = 4 << 20
	// minCrawlBytes is the minimum sample size for measuring a rate. A source that sends nothing is treated as
	// unresponsive or stalled instead.
	minCrawlBytes = 64 << 10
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
		if time.Since(lastCleanUp) >= timing.Remember {
			lastCleanUp = time.Now()
			mgr.closeUnused()
		}
		mgr.awaitTick(ctx, len(swarms) == 0)
	}
}

// awaitTick blocks until the next check is due. It records the timer's latency as a measure of CPU contention.
func (mgr *Manager) awaitTick(ctx context.Context, isIdle bool) {
	// Check less often on a busy host, because each wake-up takes CPU from the nodes this node is waiting for.
	period, started := max(timing.Tick, mgr.peers.Patience()/4, mgr.peers.CPUDelay()/4), (<-chan struct{})(nil)
	if isIdle {
		period, started = timing.Remember, mgr.started
	}
	due := time.Now().Add(period)
	select {
	case <-ctx.Done():
	case <-started:
	case <-mgr.diskFailed:
	case <-time.After(period):
		mgr.peers.NotePause(time.Since(due))
	}
}

// A crawlWatch measures throughput while this node waits for pieces that the root has already downloaded. A slow
// upstream does not cause such waits, because each piece is available immediately after its midstate.
type crawlWatch struct {
	since    time.Time // zero while no such piece is missing
	received int64     // total bytes received at that time, across all blobs
}

// measure returns the download rate since its last result, in bytes per second, and whether it is too slow. It returns
// 0, false if the sample is still too small or this node has caught up with the root. The rate covers all blobs,
// because they share the network link.
func (w *crawlWatch) measure(r *resources, x *exchange.Exchange) (rate float64, crawls bool) {
	if !x.LagsBehindRoot() {
		*w = crawlWatch{}
		return 0, false
	}
	now := crawlWatch{since: time.Now(), received: r.peers.Received() + r.traffic.UpstreamBytes.Load()}
	if w.since.IsZero() {
		*w = now
	}
	before := *w
	waited, patience := now.since.Sub(before.since), timing.MinPatience+r.peers.CPUDelay()
	if waited < patience || now.received-before.received < minCrawlBytes {
		return 0, false
	}
	*w = now
	rate = float64(now.received-before.received) / waited.Seconds()
	isNearlyDone := float64(x.MissingBytes()) < rate*patience.Seconds()
	return rate, rate < crawlRate && !isNearlyDone
}

// minTrialRemainder is the minimum remaining download time that justifies a trial. A trial runs for a second, so it
// adds at most 5% on a link shared by all hosts.
const minTrialRemainder = 20 * time.Second

// A downloadWatch measures a root's download from the upstream.
type downloadWatch struct {
	pace          pace      // the latest result
	since, moved  time.Time // when the measurement began, and when a byte last arrived
	before, bytes int64     // Flow.Bytes at those times
}

// measure updates w.pace. remaining is the number of bytes left to download, and patience is the measurement interval.
func (w *downloadWatch) measure(flow ingest.Flow, remaining int64, patience time.Duration) {
	now, bytes := time.Now(), flow.Bytes
	restart := downloadWatch{since: now, moved: now, before: bytes, bytes: bytes}
	isSilent := w.pace == pace{slowDownload: true}
	hasMoved := bytes > w.bytes
	isFast := float64(bytes-w.before) >= crawlRate*patience.Seconds()
	if w.since.IsZero() { // earlier requests may have shown a broken path already
		restart.moved = now.Add(-flow.Silence)
	}
	if w.since.IsZero() || isFast || (isSilent && hasMoved) {
		*w = restart
		return
	}
	if hasMoved {
		w.moved, w.bytes = now, bytes
	}
	switch took := now.Sub(w.since); {
	case now.Sub(w.moved) >= patience:
		w.pace = pace{slowDownload: true}
	case took >= patience:
		rate := max(1, float64(bytes-w.before)/took.Seconds())
		restart.moved = w.moved
		if float64(remaining) > rate*minTrialRemainder.Seconds() {
			restart.pace = pace{slowDownload: true, downloadRate: int64(rate)}
		}
		*w = restart
	}
}
