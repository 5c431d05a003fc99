package mirror

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/transfer"
)

var sourceNames = [...]string{transfer.FromDisk: "disk", transfer.FromPeer: "peer", transfer.FromUpstream: "upstream"}

// bytesBySource counts the bytes of one response by where they came from.
type bytesBySource [len(sourceNames)]int64

// main returns the source that supplied the most bytes.
func (b bytesBySource) main() transfer.Source {
	var most transfer.Source
	for s, n := range b {
		if n > b[most] {
			most = transfer.Source(s)
		}
	}
	return most
}

// Served holds the totals sent to clients from one source since the node started.
type Served struct {
	Bytes    int64
	Requests int64 // responses that got most of their bytes from this source
}

type metrics struct {
	staleResponses, stalePermissions, repaired, proofs prometheus.Counter
	served                                             [len(sourceNames)]struct {
		total           prometheus.Counter
		bytes, requests atomic.Int64
	}
}

func newMetrics(reg prometheus.Registerer) *metrics {
	counter := func(name, help string) prometheus.Counter {
		c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
		reg.MustRegister(c)
		return c
	}

	m := &metrics{
		staleResponses: counter("p2pd_mirror_stale_responses_total",
			"Tag lookups and list requests served from expired cache entries because the upstream did not respond."),
		stalePermissions: counter("p2pd_mirror_stale_permissions_total",
			"Private image pulls allowed by an expired cached authorization "+
				"because the upstream did not respond."),
		proofs: counter("p2pd_mirror_verification_downloads_total",
			"Downloads made to verify that an upstream also has a blob that is already stored as "+
				"part of a hosted or private image."),
		repaired: counter("p2pd_mirror_repaired_responses_total",
			"Responses for which part of a blob had to be downloaded again because the copy on disk was corrupt."),
	}

	served := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "p2pd_served_bytes_total",
		Help: "Blob bytes sent to this host's clients, by source.",
	}, []string{"source"})
	reg.MustRegister(served)
	for s, name := range sourceNames {
		m.served[s].total = served.WithLabelValues(name)
	}

	return m
}

// count records one response in the metrics, attributing the request to the source that supplied the most bytes.
func (m *metrics) count(sent bytesBySource) {
	for s, n := range sent {
		m.served[s].total.Add(float64(n))
		m.served[s].bytes.Add(n)
	}
	m.served[sent.main()].requests.Add(1)
}
