package node

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/transfer"
)

// newMetrics returns the registry for the metrics of all packages, with those of the Go runtime and of the process.
func newMetrics() *prometheus.Registry {
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return r
}

// registerMetrics adds the metrics of the cache's parts that do not register their own.
func (n *Node) registerMetrics() {
	n.metrics.MustRegister(
		n.trust.Collector(), n.gossip.Collector(), upstreamCollector(n.upstreams), transferCollector(n.transfers),
		n.pulls,
	)
}

// A sampleSink receives the values of one scrape.
type sampleSink struct {
	ch     chan<- prometheus.Metric
	labels prometheus.Labels
}

func counter[N int | int64](out sampleSink, name string, value N, help string) {
	out.send(prometheus.CounterValue, name, float64(value), help)
}

func gauge[N int | int64](out sampleSink, name string, value N, help string) {
	out.send(prometheus.GaugeValue, name, float64(value), help)
}

func (out sampleSink) send(kind prometheus.ValueType, name string, value float64, help string) {
	out.ch <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, nil, out.labels), kind, value)
}

// transferCollector exports the statistics of the transfer manager as metrics.
func transferCollector(m *transfer.Manager) prometheus.CollectorFunc {
	return func(ch chan<- prometheus.Metric) {
		out, s := sampleSink{ch: ch}, m.Stats()
		counter(out, "p2pd_transfer_upstream_bytes_total", s.UpstreamBytes, "Blob bytes received from upstreams.")
		counter(out, "p2pd_transfer_sent_bytes_total", s.SentBytes, "Blob bytes sent to peers.")
		counter(out, "p2pd_transfer_received_bytes_total", s.ReceivedBytes, "Blob bytes received from peers.")
		counter(out, "p2pd_cross_zone_bytes_total", s.CrossZoneBytes,
			"Blob bytes received from peers in other zones.")
		counter(out, "p2pd_transfer_sent_pieces_total", s.PiecesSent, "Pieces sent to peers.")
		counter(out, "p2pd_transfer_received_pieces_total", s.PiecesReceived, "Pieces received from peers.")
		counter(out, "p2pd_transfer_pushed_pieces_total", s.Scatters, "Pieces scattered to peers without a request.")
		counter(out, "p2pd_transfer_busy_answers_total", s.Busy, "Requests from peers that were rejected as busy.")
		counter(out, "p2pd_transfer_duplicate_pieces_total", s.Duplicates,
			"Pieces that arrived twice, or whose second transfer was cancelled.")
		counter(out, "p2pd_transfer_mismatched_pieces_total", s.Mismatches,
			"Pieces of peers that did not match their list.")
		counter(out, "p2pd_transfer_false_lists_total", s.FalseLists, "Piece lists that did not lead to the digest.")
		counter(out, "p2pd_transfer_takeover_fetches_total", s.Takeovers,
			"Fetches taken over from a lost or impaired owner.")
		counter(out, "p2pd_transfer_fallback_fetches_total", s.Fallbacks,
			"Fetches from the upstream because no owner was reachable.")
		counter(out, "p2pd_transfer_trial_fetches_total", s.Trials,
			"Times that the upstream was tried beside a slow peer.")
		counter(out, "p2pd_transfer_passed_through_blobs_total", s.PassedThrough,
			"Blobs passed to a client without caching, because they could not be written to disk.")
		counter(out, "p2pd_uncached_range_bytes_total", s.ColdRangeBytes,
			"Bytes of ranges passed from the upstream to a client without caching, because no node had the blob.")
		counter(out, "p2pd_transfer_lost_peers_total", s.Lost, "Times that a node could not be reached.")
		counter(out, "p2pd_transfer_refused_connections_total", s.RefusedConnections,
			"Connections to the peer port that were refused because they are not from members.")
		gauge(out, "p2pd_transfer_swarms", s.Swarms, "Swarms that this node takes part in.")
		gauge(out, "p2pd_transfer_fetching_blobs", s.Fetching, "Blobs that this node is fetching.")
	}
}

// replicasCollector exports the statistics about replicas of hosted blobs as metrics.
func replicasCollector(r *replicas.Replicator) prometheus.CollectorFunc {
	return func(ch chan<- prometheus.Metric) {
		out, s := sampleSink{ch: ch}, r.Stats()
		gauge(out, "p2pd_replicas_hosted_blobs", s.Hosted, "Hosted blobs on this server.")
		gauge(out, "p2pd_replicas_hosted_bytes", s.HostedBytes, "Size of the hosted blobs on this server.")
		gauge(out, "p2pd_hosted_underreplicated_blobs", s.BelowCopies,
			"The farm's hosted blobs that are on too few live servers. Each server reports all of them.")
		gauge(out, "p2pd_replicas_last_copy_blobs", s.LastCopy,
			"The farm's hosted blobs that the loss of one more server would destroy.")
		gauge(out, "p2pd_replicas_lost_blobs", s.Lost, "The farm's hosted blobs that no live server has.")
		gauge(out, "p2pd_replicas_misplaced_blobs", s.Misplaced,
			"Hosted blobs that stay on this server until the servers that they belong on have them.")
		gauge(out, "p2pd_replicas_repairing_blobs", s.Repairing, "Hosted blobs that this server still has to fetch.")
		counter(out, "p2pd_replicas_repaired_total", s.Repaired, "Missing replicas that this server has fetched.")
		counter(out, "p2pd_replicas_repaired_bytes_total", s.RepairedBytes,
			"Bytes of the missing replicas that this server has fetched.")
		counter(out, "p2pd_replicas_sent_total", s.Sent,
			"Replicas that other servers have confirmed for pushes and drains.")
		counter(out, "p2pd_replicas_sent_bytes_total", s.SentBytes,
			"Bytes of the replicas that other servers have confirmed.")
		counter(out, "p2pd_replicas_failed_total", s.Failed, "Replicas that other servers could not store.")
	}
}

// upstreamCollector exports the statistics of each upstream as metrics, labelled with its configured name.
func upstreamCollector(u *mirror.Upstreams) prometheus.CollectorFunc {
	return func(ch chan<- prometheus.Metric) {
		for name, s := range u.Stats() {
			out := sampleSink{ch, prometheus.Labels{"upstream": name}}
			counter(out, "p2pd_upstream_bytes_total", s.Bytes, "Bytes read from response bodies.")
			counter(out, "p2pd_upstream_requests_total", s.Requests, "Requests sent, retries and redirects included.")
			counter(out, "p2pd_upstream_failures_total", s.Failures,
				"Calls and bodies that ended because the upstream could not be reached or failed.")
			counter(out, "p2pd_upstream_reread_bytes_total", s.Reread,
				"Bytes that an upstream without ranges sent again.")
			counter(out, "p2pd_upstream_too_many_requests_total", s.TooManyRequests,
				"Responses with status 429 (rate limit reached).")
		}
	}
}
