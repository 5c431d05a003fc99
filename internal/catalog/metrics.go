package catalog

import (
	"errors"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Values of the "kind" metric label.
const (
	kindWrite = "write"
	kindRead  = "read"
)

type requestMetrics struct {
	seconds  *prometheus.HistogramVec
	timeouts *prometheus.CounterVec
}

// newRequestMetrics returns the request metrics with every series initialized to zero.
func newRequestMetrics() requestMetrics {
	m := requestMetrics{
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "p2pd_catalog_request_seconds",
			Help: "Duration of this node's requests to the catalog, by kind. " +
				"Excludes reads that the node serves from its own replica without contacting the leader.",
			Buckets: []float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2},
		}, []string{"kind"}),
		timeouts: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "p2pd_catalog_request_timeouts_total",
			Help: "Number of catalog requests from this node that timed out waiting for a leader, by kind.",
		}, []string{"kind"}),
	}

	for _, kind := range []string{kindWrite, kindRead} {
		m.seconds.WithLabelValues(kind)
		m.timeouts.WithLabelValues(kind)
	}

	return m
}

// observe records a completed request. It increments the timeout counter for ErrNoQuorum, and records the duration
// otherwise.
func (m requestMetrics) observe(kind string, began time.Time, err error) {
	if errors.Is(err, ErrNoQuorum) {
		m.timeouts.WithLabelValues(kind).Inc()
		return
	}
	m.seconds.WithLabelValues(kind).Observe(time.Since(began).Seconds())
}

// Collector returns a Prometheus collector for the catalog's status and request metrics. The caller must register it.
func (c *Catalog) Collector() prometheus.Collector { return collector{c} }

type collector struct{ catalog *Catalog }

// Describe implements prometheus.Collector.
func (m collector) Describe(ch chan<- *prometheus.Desc) {
	m.catalog.metrics.seconds.Describe(ch)
	m.catalog.metrics.timeouts.Describe(ch)
	for _, g := range m.gauges(Status{}) {
		ch <- g.desc()
	}
	ch <- stateDesc()
}

// Collect implements prometheus.Collector. It reports request metrics, Catalog.Status and the local replica's item
// counts without making network calls.
func (m collector) Collect(ch chan<- prometheus.Metric) {
	m.catalog.metrics.seconds.Collect(ch)
	m.catalog.metrics.timeouts.Collect(ch)

	s := m.catalog.Status()
	for _, g := range m.gauges(s) {
		ch <- prometheus.MustNewConstMetric(g.desc(), prometheus.GaugeValue, float64(g.value))
	}

	for _, name := range stateNames() {
		is := strings.HasPrefix(string(s.State), name)
		ch <- prometheus.MustNewConstMetric(stateDesc(), prometheus.GaugeValue, float64(b2i(is)), name)
	}
}

func stateDesc() *prometheus.Desc {
	return prometheus.NewDesc("p2pd_catalog_state",
		"Catalog state of this node: 1 for the current state, 0 for all other states.", []string{"state"}, nil)
}

func stateNames() []string {
	return []string{
		string(WaitingForCatalog), string(Voter), string(NonVoter), string(Agent), string(NoQuorum), string(Lost),
		string(Failed),
	}
}

type gauge struct {
	name, help string
	value      uint64
}

func (g gauge) desc() *prometheus.Desc { return prometheus.NewDesc(g.name, g.help, nil, nil) }

func (m collector) gauges(s Status) []gauge {
	tags, manifests, digests := m.catalog.Local().Counts()
	isLeader := s.Leader == m.catalog.cfg.Node
	return []gauge{
		{"p2pd_catalog_leader", "1 if this node is the catalog leader, otherwise 0.", uint64(b2i(isLeader))},
		{"p2pd_catalog_commit_index", "Index of the last Raft log entry known to be committed.", s.Commit},
		{
			"p2pd_catalog_applied_index",
			"Index of the last Raft log entry applied to this node's catalog replica, or 0 if the node has no replica.",
			s.Applied,
		},
		{"p2pd_catalog_term", "Current Raft term of the catalog.", s.Term},
		{
			"p2pd_catalog_voters",
			"Number of voting servers in the catalog, including any that has left the farm but keeps its vote.",
			uint64(len(s.Voters) + s.departed),
		},
		{
			"p2pd_catalog_failure_tolerance",
			"Number of voters that can fail without losing quorum.",
			uint64(s.FailureTolerance),
		},
		{"p2pd_catalog_tags", "Number of tags in this node's catalog replica.", uint64(tags)},
		{
			"p2pd_catalog_manifests",
			"Number of manifests in this node's catalog replica, counted once per repository.",
			uint64(manifests),
		},
		{
			"p2pd_catalog_digests",
			"Number of blobs and manifests referenced by this node's catalog replica.",
			uint64(digests),
		},
	}
}
