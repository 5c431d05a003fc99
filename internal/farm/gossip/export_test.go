package gossip

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Local returns timings for tests with real sockets. They are about ten times as fast as LAN.
func Local() Timings {
	return Timings{
		ProbeInterval:    100 * time.Millisecond,
		ProbeTimeout:     50 * time.Millisecond,
		SuspicionMult:    20, // A busy machine can delay responses by a second.
		GossipInterval:   20 * time.Millisecond,
		ExchangeInterval: 2 * time.Second,
		StreamTimeout:    time.Second,
		RetryMin:         50 * time.Millisecond,
		RetryMax:         time.Second,
		RejoinInterval:   time.Second,
		Debounce:         20 * time.Millisecond,
		DebounceMax:      200 * time.Millisecond,
		DisagreeAfter:    5 * time.Second,
		LeaveTimeout:     time.Second,
	}
}

// Rejected returns the sum of p2pd_gossip_refused_total.
func (g *Gossip) Rejected() (sum int64) {
	registry := prometheus.NewRegistry()
	registry.MustRegister(g.Collector())
	families, _ := registry.Gather()
	for _, m := range families[0].GetMetric() {
		sum += int64(m.GetCounter().GetValue())
	}
	return sum
}
