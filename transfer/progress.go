package transfer

import (
	"math"
	"time"

	"github.com/pullonce/pullonce/internal/cache/farm/peers"
	"github.com/pullonce/pullonce/internal/cache/farm/timing"
	"github.com/pullonce/pullonce/internal/support/progress"
)

// A client waits for as long as its blob makes progress. Each node has one progress.Meter for each blob, which counts
// these events:
//
//   - bytes of the blob arrive from the upstream, or from a neighbour in response to a request;
//   - the blob is queued: for a rate limit, or behind downloads that make progress;
//   - the owner's heartbeat, or the response of a busy neighbour, reports such an event.

// limitWait records on m that a blob is queued for a bandwidth limit, and returns for how long. While the limit allows
// a piece, it returns the longest duration, because there is nothing to wait for.
func limitWait(limit peers.Limiter, m *progress.Meter) time.Duration {
	delay := limit.Delay()
	if delay == 0 {
		return math.MaxInt64
	}
	m.Add(progress.Report{Moved: time.Now().Add(delay)})
	return delay
}

// sendProgress returns the progress of this node's uploads. A neighbour that gets a busy response is queued behind
// them.
func (r *resources) sendProgress() progress.Report {
	report := r.sendMeter.Report()
	if r.peers.Upload.Delay() > 0 {
		report.Moved = time.Now()
	}
	if !r.sending.isIdle() {
		report.Open, report.Timeout = time.Now(), timing.GiveUp // only whole pieces can be seen leaving
	}
	return report
}
