package replicas

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
	"github.com/pullonce/pullonce/ring"
)

// ErrTooFew means that too few nodes have confirmed a copy. The required number is usually Config.MinCopies; see Replicate.
var ErrTooFew = errors.New("too few nodes have a copy")

// A Farm knows the nodes. Its methods return at once.
type Farm interface {
	// View returns the current ring. It is empty until this node has joined.
	View() *ring.View
	// Others returns the members that are up and have a peer address, without this node.
	Others() []member.Member
}

// A Catalog knows which blobs are linked, and what belongs into recovery notes.
type Catalog interface {
	// ID identifies the catalog. Nodes of different catalogs do not repair each other's copies.
	ID() string
	// Accepted reports whether the hosted blobs on this node belong to this catalog. It must not block.
	Accepted() bool
	// Linked reports for each of at most 1,000 blobs whether any repository links it now. Blobs are deleted on this word, so
	// it must come from a trusted node. It fails when the catalog cannot be asked.
	Linked(ctx context.Context, digests []oci.Digest) ([]bool, error)
	Notes
}

// Notes reads and merges recovery notes.
type Notes interface {
	// Notes returns the notes of those digests that are manifests, at most 1,000. They may be slightly out of date. It
	// fails when the catalog cannot be asked.
	Notes(ctx context.Context, digests []oci.Digest) (map[oci.Digest][]byte, error)
	// MergeNotes returns one note with the contents of both.
	MergeNotes(old, note []byte) []byte
}

// Parts are what a Replicator works with.
type Parts struct {
	Store   *blobstore.Store
	Farm    Farm
	Catalog Catalog
	// Conn returns a connection to the peer address of a node. Both ends must use the codec of package bulk.
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Reachable probes a node and reports whether it answers. Its timeout should grow on busy hosts.
	Reachable func(context.Context, member.Member) bool
	// Trusted reports whether the node with this ID is a trusted node. It must not block.
	Trusted func(id string) bool
	// Stored is called after this node has stored a hosted blob, Removed after a collection has removed one. They must
	// not block, and may be nil.
	Stored, Removed func(oci.Digest)
}

// A Replicator keeps the copies of hosted blobs. Register lets it answer peers, Run repairs in the background.
type Replicator struct {
	cfg      Config
	farm     Farm
	catalog  Catalog
	trusted  trustedNodes
	local    *localCopies
	peers    *peerClient
	receiver *receiver
	uploads  *uploadStreams
	repairer *repairer
	stored   func(oci.Digest)
	removed  func(oci.Digest)
	log      *slog.Logger

	collecting chan struct{} // holds a value while a collection runs
	sent       atomic.Int64  // copies sent for pushes
	sentBytes  atomic.Int64
	failed     atomic.Int64 // nodes that could not take a copy during a push
}

// New returns a Replicator for the hosted blobs in parts.Store. It starts no goroutines. It fails when cfg is invalid
// or a required part is missing; only Stored and Removed may be nil.
func New(cfg Config, parts Parts, log *slog.Logger) (*Replicator, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if parts.Store == nil || parts.Farm == nil || parts.Catalog == nil || parts.Conn == nil || parts.Reachable == nil || parts.Trusted == nil {
		return nil, errors.New("copies: a part is missing")
	}
	for _, f := range []*func(oci.Digest){&parts.Stored, &parts.Removed} {
		if *f == nil {
			*f = func(oci.Digest) {}
		}
	}
	local := &localCopies{
		store: parts.Store, usage: newUsage(cfg.Grace), unlinked: newUnlinkedCopies(cfg, parts.Catalog), claims: newNoteClaims(),
		merge: parts.Catalog.MergeNotes,
	}
	peers := &peerClient{
		cfg: cfg, store: parts.Store, conn: parts.Conn, reachable: parts.Reachable,
		buffers: &bufferPool{}, slow: &slowNodes{until: make(map[string]time.Time)},
	}
	return &Replicator{
		cfg: cfg, farm: parts.Farm, catalog: parts.Catalog, trusted: parts.Trusted, local: local, peers: peers,
		receiver: newReceiver(cfg, local, parts.Stored, log),
		uploads:  newUploadStreams(max(1, cfg.MaxIncoming/2)),
		repairer: newRepairer(cfg, parts, local, peers, log),
		stored:   parts.Stored, removed: parts.Removed, log: log,
		collecting: make(chan struct{}, 1),
	}, nil
}

// Register adds the Replicator to a gRPC server, which must use the codec of package bulk.
func (r *Replicator) Register(s grpc.ServiceRegistrar) {
	s.RegisterService(&copiespb.Copies_ServiceDesc, &server{r: r})
}

// Run does the background work until ctx ends: it repairs copies, refreshes recovery notes, and demotes blobs that
// ordinary members have sent and that no repository links. It returns after all of that, and all forwarding of uploads,
// has stopped. Its error is that of ctx.
func (r *Replicator) Run(ctx context.Context) error {
	defer r.uploads.close()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return r.repairer.run(ctx) })
	g.Go(func() error { return r.refreshNotes(ctx) })
	g.Go(func() error { return r.checkClaims(ctx) })
	g.Go(func() error { return r.demoteUnlinked(ctx) })
	return g.Wait()
}

// Stats describe the copies as this node sees them. Totals count from its start.
type Stats struct {
	Hosted      int   // hosted blobs on this node
	HostedBytes int64 // and their size
	// BelowCopies is the number of blobs on too few nodes. Each blob is counted by one node.
	BelowCopies int
	// Misplaced is the number of hosted blobs on this node that belong on other nodes. They stay until those have them, and
	// for good when there are fewer than Config.Copies such nodes.
	Misplaced     int
	Repairing     int   // copies that are being repaired now
	Repaired      int64 // copies that other nodes got by repair
	RepairedBytes int64

	Incoming      int   // blobs that peers are sending to this node now
	Forwarding    int   // uploads that are forwarded now, or were and wait for their Replicate
	Sent          int64 // copies sent for pushes
	SentBytes     int64
	Received      int64 // copies received, by push and by repair
	ReceivedBytes int64
	Refused       int64 // copies that peers sent and that were not kept
	Failed        int64 // nodes that could not take a copy during a push
}

// Stats returns the current figures.
func (r *Replicator) Stats() Stats {
	s := r.repairer.stats()
	used := r.local.store.Usage()
	s.Hosted, s.HostedBytes = used.Hosted, used.HostedBytes
	s.Forwarding = r.uploads.total()
	s.Sent, s.SentBytes, s.Failed = r.sent.Load(), r.sentBytes.Load(), r.failed.Load()
	r.receiver.addStats(&s)
	return s
}

// replicas returns the first n nodes for blob d on the ring, without those that are down. The result has fewer than n
// nodes when fewer are up. Before this node has joined a ring, it returns only this node.
func (r *Replicator) replicas(d oci.Digest, n int) []member.Member {
	return r.replicasAmong(d, n, func(string) bool { return true })
}

// replicasAmong returns the first n nodes on the ring for blob d that are up and eligible. Before this node has joined a ring, it
// is the only candidate.
func (r *Replicator) replicasAmong(d oci.Digest, n int, eligible func(id string) bool) []member.Member {
	view := r.farm.View()
	if view.Empty() && eligible(r.cfg.Node) {
		return []member.Member{{ID: r.cfg.Node}}
	}
	up := membersUp(r.cfg.Node, r.farm)
	ids := view.Replicas(d, n, func(id string) bool { _, ok := up[id]; return ok && eligible(id) })
	out := make([]member.Member, len(ids))
	for i, id := range ids {
		out[i] = up[id]
	}
	return out
}

// membersUp returns the members that are up by their IDs, with this node.
func membersUp(self string, farm Farm) map[string]member.Member {
	up := map[string]member.Member{self: {ID: self}}
	for _, m := range farm.Others() {
		up[m.ID] = m
	}
	return up
}

// required returns the number of nodes that must have a blob before a push succeeds.
func (r *Replicator) required() int {
	return min(r.cfg.MinCopies, max(1, len(r.farm.View().Members())))
}
