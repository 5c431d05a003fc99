package node

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/transfer"
)

func newMetrics() *prometheus.Registry {
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return r
}

// registerMetrics registers metrics for the components that do not register themselves.
func (n *Node) registerMetrics() {
	n.metrics.MustRegister(
		n.trust.Collector(), n.gossip.Collector(), upstreamCollector(n.upstreams), transferCollector(n.transfers),
		n.pulls,
	)
}

// A sampleSink receives the metric values for one Prometheus scrape.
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

func transferCollector(m *transfer.Manager) prometheus.CollectorFunc {
	return func(ch chan<- prometheus.Metric) {
		out := sampleSink{ch: ch}
		s := m.Stats()

		counter(out, "p2pd_transfer_upstream_bytes_total", s.UpstreamBytes, "Blob bytes received from upstreams.")
		counter(out, "p2pd_transfer_sent_bytes_total", s.SentBytes, "Blob bytes sent to peers.")
		counter(out, "p2pd_transfer_received_bytes_total", s.ReceivedBytes, "Blob bytes received from peers.")
		counter(out, "p2pd_cross_zone_bytes_total", s.CrossZoneBytes,
			"Blob bytes received from peers in other zones.")

		counter(out, "p2pd_transfer_sent_pieces_total", s.PiecesSent, "Pieces sent to peers.")
		counter(out, "p2pd_transfer_received_pieces_total", s.PiecesReceived, "Pieces received from peers.")
		counter(out, "p2pd_transfer_unsolicited_pieces_total", s.Scatters,
			"Blob pieces that this node sent to peers proactively, without waiting for a request.")
		counter(out, "p2pd_transfer_busy_responses_total", s.Busy, "Peer requests rejected because this node was busy.")
		counter(out, "p2pd_transfer_duplicate_pieces_total", s.Duplicates,
			"Duplicate transfers of the same blob piece, including transfers that were cancelled.")
		counter(out, "p2pd_transfer_mismatched_pieces_total", s.Mismatches,
			"Pieces that failed checksum verification after being received from a peer.")
		counter(out, "p2pd_transfer_invalid_piece_lists_total", s.InvalidPieceLists,
			"Lists of piece checksums that were rejected because the assembled blob did not match its digest.")

		counter(out, "p2pd_transfer_takeover_fetches_total", s.Takeovers,
			"Downloads that this node took over "+
				"because the node responsible for the blob was unreachable or could not store it.")
		counter(out, "p2pd_transfer_fallback_fetches_total", s.Fallbacks,
			"Direct upstream downloads made because none of the nodes responsible for the blob was reachable.")
		counter(out, "p2pd_transfer_trial_fetches_total", s.Trials,
			"Upstream downloads started during a slow peer transfer to test whether the upstream is faster.")
		counter(out, "p2pd_transfer_passed_through_blobs_total", s.PassedThrough,
			"Blobs passed to a client without caching, because they could not be written to disk.")
		counter(out, "p2pd_uncached_range_bytes_total", s.ColdRangeBytes,
			"Bytes proxied from the upstream to serve range requests for blobs that no node had. "+
				"These bytes are not cached.")

		counter(out, "p2pd_transfer_lost_peers_total", s.Lost, "Number of times a peer was unreachable.")
		counter(out, "p2pd_transfer_refused_connections_total", s.RefusedConnections,
			"Connections to the peer port that were rejected because they did not come from farm members.")

		gauge(out, "p2pd_transfer_swarms", s.Swarms, "Peer-to-peer blob transfers that this node is participating in.")
		gauge(out, "p2pd_transfer_fetching_blobs", s.Fetching, "Blobs that this node is fetching.")
	}
}

func replicasCollector(r *replicas.Replicator) prometheus.CollectorFunc {
	return func(ch chan<- prometheus.Metric) {
		out := sampleSink{ch: ch}
		s := r.Stats()

		gauge(out, "p2pd_replicas_hosted_blobs", s.Hosted, "Hosted blobs on this server.")
		gauge(out, "p2pd_replicas_hosted_bytes", s.HostedBytes, "Size of the hosted blobs on this server.")
		gauge(out, "p2pd_hosted_underreplicated_blobs", s.UnderreplicatedBlobs,
			"Hosted blobs with too few replicas on running servers. Each server reports the farm-wide total.")
		gauge(out, "p2pd_replicas_at_risk_blobs", s.AtRiskBlobs,
			"Hosted blobs in the farm that could be lost if one more server fails.")
		gauge(out, "p2pd_replicas_lost_blobs", s.Lost, "Hosted blobs in the farm with no replica on a running server.")
		gauge(out, "p2pd_replicas_misplaced_blobs", s.Misplaced,
			"Hosted blobs that belong on other servers and are kept on this server until they have been copied there.")
		gauge(out, "p2pd_replicas_repairing_blobs", s.Repairing, "Hosted blobs that this server still has to fetch.")

		counter(out, "p2pd_replicas_repaired_total", s.Repaired, "Missing replicas that this server has fetched.")
		counter(out, "p2pd_replicas_repaired_bytes_total", s.RepairedBytes,
			"Bytes that this server has downloaded to restore missing replicas.")
		counter(out, "p2pd_replicas_sent_total", s.Sent,
			"Replicas successfully sent to other servers while an image was being pushed or a server was "+
				"being drained.")
		counter(out, "p2pd_replicas_sent_bytes_total", s.SentBytes,
			"Replica bytes successfully sent to other servers.")
		counter(out, "p2pd_replicas_failed_total", s.Failed, "Replicas that other servers could not store.")
	}
}

// upstreamCollector exports the statistics of each upstream as metrics, labelled with its configured name.
func upstreamCollector(u *mirror.Upstreams) prometheus.CollectorFunc {
	return func(ch chan<- prometheus.Metric) {
		for name, s := range u.Stats() {
			out := sampleSink{ch, prometheus.Labels{"upstream": name}}
			counter(out, "p2pd_upstream_bytes_total", s.Bytes, "Response body bytes received from the upstream.")
			counter(out, "p2pd_upstream_requests_total", s.Requests,
				"Requests sent to the upstream, including retries and redirects.")
			counter(out, "p2pd_upstream_failures_total", s.Failures,
				"Requests and downloads that failed because the upstream was unreachable or malfunctioning.")
			counter(out, "p2pd_upstream_reread_bytes_total", s.Reread,
				"Bytes downloaded again because the upstream does not support range requests.")
			counter(out, "p2pd_upstream_too_many_requests_total", s.TooManyRequests,
				"Responses with status 429 (rate limit reached).")
		}
	}
}
