package gossip

import "github.com/prometheus/client_golang/prometheus"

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
