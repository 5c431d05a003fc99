package transfer

import (
	"context"
	"log/slog"
	"sync"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/ingest"
	"github.com/pullonce/pullonce/transfer/tracker"
	"github.com/pullonce/pullonce/transfer/traffic"
)

// resources are the limits and services that all swarms of this node share.
type resources struct {
	cfg         Config
	store       *blobstore.Store
	peers       *peers.Network
	members     Members
	tracker     *tracker.Tracker
	hosted      func(oci.Repository) bool
	credentials tracker.Credentials
	connections func(oci.Repository) int // may be nil
	trials      trialGate
	ownLink     linkCheck
	diskFailed  chan struct{} // signalled when the disk rejects a blob
	blocklist   *blocklist
	unstorable  *recent.Set[oci.Digest] // blobs that the disk has recently rejected
	log         *slog.Logger
	traffic     *traffic.Counters
	meters      progress.Table // keyed by blob digest
	group       sync.WaitGroup // all goroutines that Run waits for

	exchanges *exchange.Resources
	upstreams *ingest.Upstreams
	buffers   piece.Buffers
}

func newResources(cfg Config, deps Deps, log *slog.Logger) *resources {
	r := &resources{
		cfg:         cfg,
		store:       deps.Store,
		peers:       deps.Peers,
		members:     deps.Members,
		log:         log,
		tracker:     deps.Tracker,
		hosted:      deps.Hosted,
		credentials: deps.Credentials,
		connections: deps.Connections,
		trials:      trialGate{sem: semaphore.NewWeighted(1)},
		diskFailed:  make(chan struct{}, 1),
		blocklist:   newBlocklist(deps.Tracker),
		unstorable:  recent.NewSet[oci.Digest](timing.HintTTL),
		traffic:     traffic.New(cfg.Self.Zone),
	}

	r.upstreams = ingest.New(cfg.Budget, ingest.Deps{
		Upstream:    deps.Upstream,
		Connections: r.connectionsTo,
		Proxy:       r.proxy,
		Buffers:     &r.buffers,
		Traffic:     r.traffic,
	}, log)

	r.exchanges = exchange.NewResources(
		exchange.Config{Self: cfg.Self, Outstanding: cfg.Outstanding, UploadSlots: cfg.UploadSlots, Budget: cfg.Budget},
		exchange.Deps{
			Peers:         r.peers,
			Lookup:        r.members.Lookup,
			Buffers:       &r.buffers,
			Traffic:       r.traffic,
			Group:         &r.group,
			UpstreamBytes: r.upstreams.Buffered,
		})

	return r
}

// conn returns a connection that verifies m's ID, so that a corrupt piece is blamed on its actual sender.
func (r *resources) conn(m member.Member) (grpc.ClientConnInterface, error) {
	c, err := r.peers.Conn(m.PeerAddr)
	if err != nil {
		return nil, err
	}
	return peerid.Bind(c, m.ID), nil
}

func (r *resources) isImpaired(node string) bool {
	m, _ := r.members.Lookup(node)
	return m.Impaired
}

// Stats holds a node's transfer statistics. The last three fields are gauges; the rest are totals since startup.
type Stats struct {
	UpstreamBytes      int64 // received from upstreams
	SentBytes          int64 // piece data sent to peers
	ReceivedBytes      int64 // piece data received from peers
	CrossZoneBytes     int64 // subset of ReceivedBytes that came from other zones
	PiecesSent         int64
	PiecesReceived     int64
	Scatters           int64 // subset of PiecesSent that was sent unsolicited
	Busy               int64 // piece requests rejected because all upload slots were in use
	Duplicates         int64 // pieces that arrived twice
	Mismatches         int64 // pieces that did not match their piece list
	Takeovers          int64 // takeovers from an unreachable or slow node
	Fallbacks          int64 // upstream requests made because no owner was reachable
	Trials             int64 // upstream downloads started in parallel with a slow swarm
	PassedThrough      int64 // blobs that were streamed to a client without being stored
	ColdRangeBytes     int64 // subset of UpstreamBytes served as ranges without being stored
	InvalidPieceLists  int64 // piece lists that did not match the digest
	Lost               int64 // times that a node was found unreachable
	RefusedConnections int64 // incoming peer connections that were rejected
	Swarms             int   // active swarms
	Fetching           int   // active swarms whose blob is incomplete on this node
	Registrations      int   // active Register calls
}

// Stats returns the current transfer statistics.
func (mgr *Manager) Stats() Stats {
	c := mgr.traffic
	network := mgr.peers.Stats()
	s := Stats{
		UpstreamBytes:      c.UpstreamBytes.Load(),
		ColdRangeBytes:     c.ColdRangeBytes.Load(),
		SentBytes:          c.SentBytes.Load(),
		ReceivedBytes:      c.ReceivedBytes.Load(),
		CrossZoneBytes:     c.CrossZoneBytes.Load(),
		PiecesSent:         c.PiecesSent.Load(),
		PiecesReceived:     c.PiecesReceived.Load(),
		Scatters:           c.Scatters.Load(),
		Busy:               c.Busy.Load(),
		Duplicates:         c.Duplicates.Load(),
		Mismatches:         c.Mismatches.Load(),
		InvalidPieceLists:  c.InvalidPieceLists.Load(),
		Trials:             c.Trials.Load(),
		Takeovers:          c.Takeovers.Load(),
		PassedThrough:      c.PassedThrough.Load(),
		Fallbacks:          mgr.tracker.Fallbacks(),
		Lost:               network.Lost,
		RefusedConnections: network.Rejected,
		Registrations:      int(mgr.registrations.Load()),
	}

	for _, b := range mgr.swarms() {
		s.Swarms++
		if !b.local.isWhole() {
			s.Fetching++
		}
	}

	return s
}

func (r *resources) isHosted(repo oci.Repository) bool {
	return r.hosted != nil && repo != (oci.Repository{}) && r.hosted(repo)
}

func (r *resources) hasEgress() bool {
	self, ok := r.members.Lookup(r.cfg.Self.ID)
	return !ok || self.Egress
}

// pullToken returns a token that lets a peer download from a.Repository, or "" if none is needed. For a peer's request,
// it returns that peer's token. For a local request, it may call the upstream's token service. An error means that only
// this node can access the repository.
func (r *resources) pullToken(ctx context.Context, a ingest.Access) (string, error) {
	if r.credentials == nil || a.Node != "" || a.Anonymous || r.isHosted(a.Repository) {
		return a.Token, nil
	}
	return r.credentials.PullToken(ctx, a.Repository)
}

// connectionsTo returns the limit on concurrent range requests per blob in repo. See Deps.Connections for the meaning
// of zero and negative results.
func (r *resources) connectionsTo(repo oci.Repository) int {
	if r.connections == nil {
		return r.cfg.UpstreamConnections
	}
	return r.connections(repo)
}
