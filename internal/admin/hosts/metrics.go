package hosts

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Describe implements prometheus.Collector. It sends no descriptors, which makes the Keeper an unchecked collector,
// because the set of metrics varies: servers export them and agents do not.
func (*Keeper) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (k *Keeper) Collect(ch chan<- prometheus.Metric) {
	if !k.deps.Self.Server {
		return
	}

	stored, _ := k.read() // report zero hosts if the catalog is unavailable
	missing := 0
	for _, h := range k.updated(stored, k.deps.Gossip.Members(), time.Now()) {
		if h.MissingSince != 0 {
			missing++
		}
	}

	gauge := func(name, help string, value int) {
		ch <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, nil, nil), prometheus.GaugeValue,
			float64(value))
	}
	gauge("p2pd_hosts_listed", "Hosts registered in the catalog. Reported by servers only.", len(stored))
	gauge("p2pd_hosts_missing", "Registered hosts that are not running. Reported by servers only.",
		missing)
}
