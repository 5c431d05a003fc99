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
	// crawlRate is the rate in bytes a second below which a node that waits for pieces adds the successor. Above it, a
	// busy LAN or a distant upstream would cause trials that cannot be won.
	crawlRate = 4 << 20
	// minCrawlBytes is the least that must have arrived for a rate. A source that sends nothing is silent or stalled
	// instead.
	minCrawlBytes = 64 << 10
)

// supervise runs the manager's periodic work until ctx is done. About every timing.Tick it makes all swarms check
// themselves, so that they need no timers of their own. It also sends their heartbeats, announces changes of this
// node's health, and closes the connections to nodes that have left.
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

// awaitTick blocks until the swarms are due for the next check. How late the timer fires shows whether this host is
// short of CPU.
func (mgr *Manager) awaitTick(ctx context.Context, isIdle bool) {
	// On a busy host checks are less frequent, because each wake-up takes CPU from the nodes that this one waits for.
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

// A crawlWatch measures how fast bytes arrive while this node waits for pieces that the root of the swarm has read
// already. A slow upstream causes no such wait, because each piece follows its midstate at once.
type crawlWatch struct {
	since    time.Time // zero while no such piece is missing
	received int64     // bytes of all blobs that the node had received by then
}

// measure returns the download rate in bytes per second since its last result, and whether that is too slow. It returns
// 0 and false until it has watched for long enough, and while the node that reads the upstream (the root) has no
// further piece. The bytes of all blobs count, because they share this node's network link.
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

// minTrialRemainder is how long a download must still take for a trial. A trial reads for a second, so it then costs at
// most 5% on a link that all hosts share.
const minTrialRemainder = 20 * time.Second

// A downloadWatch measures a root's download from the upstream.
type downloadWatch struct {
	pace          pace      // the latest result
	since, moved  time.Time // when the measurement began, and when a byte last arrived
	before, bytes int64     // Flow.Bytes at those times
}

// measure updates pace. remaining are the bytes of the blob that are still to be read, and a measurement takes
// patience.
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
