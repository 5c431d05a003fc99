package monitor

import (
	"math"
	"runtime"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// Describe implements prometheus.Collector. It sends no descriptors, because the node's status is not yet available
// when the Monitor is registered.
func (*Monitor) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector. It does not contact other nodes.
func (m *Monitor) Collect(ch chan<- prometheus.Metric) {
	gauge := func(name, help string, value float64, labels prometheus.Labels) {
		ch <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, nil, labels), prometheus.GaugeValue, value)
	}

	s := m.Status()
	gauge("p2pd_build_info", "Always 1. The labels identify the p2pd release and the Go version that built it.", 1,
		prometheus.Labels{"version": s.Version, "goversion": runtime.Version()})

	gauge("p2pd_disk_size_bytes", "Size of the file system that holds the data directory.", float64(s.Store.DiskBytes),
		nil)
	gauge("p2pd_disk_free_bytes", "Free space on the data directory's disk; NaN when unknown.",
		orNaN(s.Store.FreeBytes), nil)
	gauge("p2pd_disk_min_free_bytes", "The value of cache.min_free.", float64(s.Store.MinFreeBytes), nil)
	gauge("p2pd_cache_blobs", "Complete blobs in the cache.", float64(s.Store.Blobs), nil)
	gauge("p2pd_cache_size_bytes", "Size of the complete blobs in the cache.", float64(s.Store.Bytes), nil)
	gauge("p2pd_cache_limit_bytes", "Current cache size limit: cache.max_size, or less if disk space is low.",
		float64(s.Store.BudgetBytes), nil)

	gauge("p2pd_saved_bytes", "Bytes served minus bytes fetched from upstreams. The value persists across restarts. "+
		"It can be negative on a host that downloads for other hosts, so sum it across the farm.",
		float64(s.Savings.Total.SavedBytes), nil)
	gauge("p2pd_clock_skew_seconds",
		"How far this host's clock is ahead of the catalog leader's clock. "+
			"Measured once an hour, or once a minute while the clocks differ by 10 seconds or more.",
		time.Duration(m.skew.Load()).Seconds(), nil)

	pinLeft := math.NaN()
	if !s.NextPinExpiry.At.IsZero() {
		pinLeft = time.Until(s.NextPinExpiry.At).Seconds()
	}
	gauge("p2pd_pins", "Pinned tags known to this node.", float64(s.PinCount), nil)
	gauge("p2pd_pin_remaining_seconds", "Time until the next pin expires; NaN if no pin has an expiry time.", pinLeft,
		nil)

	collectBackup(s.Hosted, gauge)

	for name, u := range s.Upstream.Upstreams {
		labels := prometheus.Labels{"upstream": name}
		gauge("p2pd_upstream_quota_pulls",
			"Pulls allowed per period by the quota with the fewest pulls left; NaN if none was reported for six hours.",
			orNaN(u.RateLimit), labels)
		gauge("p2pd_upstream_quota_remaining_pulls",
			"Lowest remaining quota, anonymous or with the farm's accounts; NaN if none was reported for six hours.",
			orNaN(u.RateRemaining), labels)
	}

	states := map[member.State]float64{}
	kinds := map[string]float64{}
	for _, one := range m.deps.Members() {
		states[one.State]++
	}
	for _, state := range []member.State{member.Joining, member.Active, member.Draining, member.Gone, member.Left} {
		gauge("p2pd_farm_members", "Farm members known to this node, by state.", states[state],
			prometheus.Labels{"state": string(state)})
	}

	for _, w := range health.OwnWarnings(s) {
		kinds[w.Kind]++
	}
	needsOthers := []string{
		adminapi.WarnNetwork, adminapi.WarnServers, adminapi.WarnUnreachable, adminapi.WarnClock,
		adminapi.WarnQuorum, adminapi.WarnVersion, adminapi.WarnTrust, adminapi.WarnUpstreamMismatch,
	}
	for _, kind := range health.WarningKinds() {
		if !slices.Contains(needsOthers, kind) {
			gauge("p2pd_warnings", "Active warnings about this node, by kind. The runbook describes each kind.",
				kinds[kind], prometheus.Labels{"kind": kind})
		}
	}
}

func collectBackup(h *adminapi.Hosted, gauge func(name, help string, value float64, labels prometheus.Labels)) {
	var b adminapi.Backup
	if h != nil && h.Backup != nil {
		b = *h.Backup
	}

	last := math.NaN()
	if !b.Last.IsZero() {
		last = float64(b.Last.Unix())
	}
	gauge("p2pd_backup_last_success_timestamp_seconds",
		"Unix time of the farm's last complete p2pctl backup; NaN on agents and before the first backup.", last, nil)

	overdue := 0.0
	if b.Overdue {
		overdue = 1
	}
	gauge("p2pd_backup_overdue", "1 if no backup has succeeded within backup.max_age; 0 on agents.", overdue, nil)
}

// orNaN converts n to a float64. A negative n means "unknown" and becomes NaN.
func orNaN(n int64) float64 {
	if n < 0 {
		return math.NaN()
	}
	return float64(n)
}
