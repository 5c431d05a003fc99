package gossip

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"
)

// Rejection reasons, used as metric label values.
const (
	foreignPacket = "packet"  // a packet that is not encrypted gossip
	foreignStream = "stream"  // a connection that is not encrypted gossip and is not passed to Config.TLSHandler
	wrongKey      = "key"     // a message encrypted with a different key
	timedOut      = "timeout" // a connection that timed out before sending data
	limitReached  = "limit"   // a connection evicted to enforce the limits
	blockedMember = "member"
)

// rejections counts rejected packets, connections and members. It logs at most one warning per minute, so that remote
// hosts cannot flood the log.
type rejections struct {
	counts *prometheus.CounterVec
	log    *slog.Logger
	limit  *rate.Limiter
}

func newRejections(log *slog.Logger) *rejections {
	counts := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "p2pd_gossip_refused_total",
		Help: "Number of packets, " +
			"connections and members rejected by the gossip protocol, by reason.",
	}, []string{"reason"})
	for _, reason := range []string{foreignPacket, foreignStream, wrongKey, timedOut, limitReached, blockedMember} {
		counts.WithLabelValues(reason)
	}
	return &rejections{counts: counts, log: log, limit: rate.NewLimiter(rate.Every(time.Minute), 1)}
}

func (r *rejections) count(reason, address string) {
	r.counts.WithLabelValues(reason).Inc()
	if r.limit.Allow() {
		r.log.LogAttrs(context.Background(), slog.LevelWarn,
			"gossip traffic rejected; suppressing this warning for one minute",
			slog.String("reason", reason), slog.String("address", address))
	}
}

// Collector returns the metric p2pd_gossip_refused_total.
func (g *Gossip) Collector() prometheus.Collector { return g.rejections.counts }
