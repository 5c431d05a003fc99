package trust

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
)

// Collector returns the metrics of this package.
func (t *Trust) Collector() prometheus.Collector {
	describe := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(name, help, labels, nil)
	}
	return &collector{
		trust:       t,
		refused:     describe("p2pd_trust_refused_total", "Rejected connections and requests, by reason.", "reason"),
		connections: describe("p2pd_trust_connections", "Open connections to other farm members."),
		handshakes:  describe("p2pd_trust_handshakes", "Incoming connections whose handshake is in progress."),
		started: describe("p2pd_trust_started_handshakes_total",
			"TLS handshakes started, including failed handshakes.",
			"direction"),
		revocations: describe("p2pd_revocations", "Number of nodes and tokens in this node's revocation list."),
	}
}

type collector struct {
	trust                                                  *Trust
	refused, connections, handshakes, started, revocations *prometheus.Desc
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{c.refused, c.connections, c.handshakes, c.started, c.revocations} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	t := c.trust
	counter := func(d *prometheus.Desc, value int64, label string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(value), label)
	}

	for _, reason := range handshake.Reasons() {
		counter(c.refused, t.handshaker.Rejections.Count(reason), string(reason))
	}
	counter(c.started, t.handshaker.Incoming.Load(), "in")
	counter(c.started, t.handshaker.Outgoing.Load(), "out")

	gauge := func(d *prometheus.Desc, value int64) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(value))
	}
	gauge(c.connections, int64(len(t.connections.all())))
	gauge(c.handshakes, int64(t.memberSlots.Len()+t.joinSlots.Len()))
	gauge(c.revocations, int64(len(t.revocations.list().Entries)))
}
