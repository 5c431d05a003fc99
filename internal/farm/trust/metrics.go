package trust

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
)

// Collector returns the Prometheus collector for the metrics of this package: refused connections, open connections and
// handshakes, the certificate's expiry, and the State's epoch. The caller registers it.
func (t *Trust) Collector() prometheus.Collector {
	name := func(what string) string { return prometheus.BuildFQName("p2pd", "trust", what) }
	return &collector{
		trust:       t,
		refused:     prometheus.NewDesc(name("refused_total"), "Refused connections and requests, by reason.", []string{"reason"}, nil),
		expiry:      prometheus.NewDesc(name("certificate_expiry_seconds"), "Unix time at which this node's certificate expires. Absent without one.", nil, nil),
		connections: prometheus.NewDesc(name("connections"), "Open connections with members.", nil, nil),
		handshakes:  prometheus.NewDesc(name("handshakes"), "Incoming connections whose handshake is in progress.", nil, nil),
		epoch:       prometheus.NewDesc(name("epoch"), "Epoch of the farm's trust state on this node.", nil, nil),
	}
}

type collector struct {
	trust                                           *Trust
	refused, expiry, connections, handshakes, epoch *prometheus.Desc
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{c.refused, c.expiry, c.connections, c.handshakes, c.epoch} {
		ch <- d
	}
}

// Collect sends the present values of all trust metrics to ch. The certificate's expiry is left out while this node has
// no certificate.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	transport := c.trust.transport
	for _, reason := range handshake.Reasons() {
		n := transport.handshaker.Refusals.Count(reason)
		ch <- prometheus.MustNewConstMetric(c.refused, prometheus.CounterValue, float64(n), string(reason))
	}
	gauge := func(d *prometheus.Desc, value float64) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, value)
	}
	if cert := c.trust.Certificate(); cert != nil {
		gauge(c.expiry, float64(cert.NotAfter.Unix()))
	}
	gauge(c.connections, float64(transport.connections.size()))
	gauge(c.handshakes, float64(transport.memberSlots.Len()+transport.joinSlots.Len()))
	gauge(c.epoch, float64(c.trust.credentials.state.Load().Epoch))
}
