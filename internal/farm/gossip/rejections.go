package gossip

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"
)

// reason is the reason for a rejection. It is a label of the metric.
type reason int

const (
	foreignPacket reason = iota // a packet that is no encrypted gossip
	foreignStream               // a connection that is neither encrypted gossip nor for Config.TLSHandler
	wrongKey                    // a message that the key does not decrypt
	timedOut                    // a connection that sent nothing in time
	limitReached                // a connection above the limits
	blockedMember               // a blocked member
	reasons
)

func (r reason) String() string {
	return [reasons]string{"packet", "stream", "key", "timeout", "limit", "member"}[r]
}

// rejections counts rejected packets, connections and members, and logs at most one per minute: other hosts can cause
// any number of them.
type rejections struct {
	counts [reasons]atomic.Int64
	log    *slog.Logger
	limit  *rate.Limiter
	desc   *prometheus.Desc
}

func newRejections(log *slog.Logger) *rejections {
	return &rejections{
		log: log, limit: rate.NewLimiter(rate.Every(time.Minute), 1),
		desc: prometheus.NewDesc("p2pd_gossip_refused_total",
			"Packets, connections and members that gossip rejected, by reason.", []string{"reason"}, nil),
	}
}

// count counts one rejection and may log it.
func (r *rejections) count(why reason, address string) {
	r.counts[why].Add(1)
	if r.limit.Allow() {
		r.log.LogAttrs(context.Background(), slog.LevelWarn, "gossip rejected; further rejections are only counted for a minute",
			slog.String("reason", why.String()), slog.String("address", address))
	}
}

// Describe implements prometheus.Collector.
func (r *rejections) Describe(ch chan<- *prometheus.Desc) { ch <- r.desc }

// Collect implements prometheus.Collector.
func (r *rejections) Collect(ch chan<- prometheus.Metric) {
	for why := range reasons {
		ch <- prometheus.MustNewConstMetric(r.desc, prometheus.CounterValue, float64(r.counts[why].Load()), why.String())
	}
}

// Rejected returns the number of rejected packets, connections and members since the start.
func (g *Gossip) Rejected() int64 {
	sum := int64(0)
	for i := range g.rejections.counts {
		sum += g.rejections.counts[i].Load()
	}
	return sum
}

// Collector returns the metric p2pd_gossip_refused_total.
func (g *Gossip) Collector() prometheus.Collector { return g.rejections }
