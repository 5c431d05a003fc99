package replicas

import (
	"context"
	"errors"
	"iter"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// A Catalog lists the servers and the blobs to replicate. Only methods that take a context may block.
type Catalog interface {
	// ID identifies the catalog.
	ID() string
	// Servers returns the IDs of the servers that keep replicas.
	Servers() []string
	// Local returns the content of this server's catalog replica. It may lack the latest writes.
	Local() Content
	// Index returns the log index of the latest write.
	Index(ctx context.Context) (uint64, error)
	// HaveRepoLinks returns the current result of Content.Retains for each blob. It accepts at most 1,000 digests.
	HaveRepoLinks(ctx context.Context, digests []oci.Digest) ([]bool, error)
	// CheckOwner returns an error when the hosted blobs on this server belong to another catalog.
	CheckOwner() error
}

// Content is a snapshot of the catalog at a given log index.
type Content interface {
	Index() uint64
	// Digests yields all blobs and manifests that have a repository link.
	Digests() iter.Seq[oci.Digest]
	// Kept yields the other blobs and manifests that are replicated, because they belong to deleted images.
	Kept() iter.Seq[oci.Digest]
	Holds(d oci.Digest) bool
	// Retains reports whether Digests or Kept includes d.
	Retains(d oci.Digest) bool
	// Parts returns manifest d of the repository, and the manifests and blobs that it references.
	Parts(repository string, d oci.Digest) []oci.Digest
}

// Deps holds the dependencies of a Replicator. All are required.
type Deps struct {
	Store   *blobstore.Store
	Catalog Catalog
	// Member returns the gossip state of a node, including the local node.
	Member func(id string) (member.Member, bool)
	// Members returns all gossip members, including those that recently failed or left.
	Members func() []member.Member
	// MissingHosts returns the hosts in the catalog's host list that are not running. It fails without a quorum.
	MissingHosts func(context.Context) ([]member.Member, error)
	// Conn returns a connection to the peer address of a node. Both ends must use the bulk codec.
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Reachable reports whether a node responds. If the node has just restarted, it waits for the connection to be
	// re-established.
	Reachable func(context.Context, member.Member) bool
	// Changed is called after a hosted blob was stored or removed. It must not block.
	Changed func(oci.Digest)
}

// A Replicator manages one server's hosted blob replicas. Call Register to serve RPCs from other servers, and Run to
// perform repairs.
type Replicator struct {
	cfg     Config
	catalog Catalog
	local   *localBlobs
	peers   *peers
	roster  *roster
	uploads *forwardedUploads
	pushes  *pushes
	limiter *rate.Limiter // limits repair bandwidth
	log     *slog.Logger

	members      func() []member.Member
	missingHosts func(context.Context) ([]member.Member, error)

	collecting chan struct{} // semaphore: one garbage collection at a time
	plan       atomic.Pointer[plan]
	planned    chan struct{} // signals executePlans
	damaged    chan struct{} // signals mendReplicas
	ready      atomic.Bool
	repairErr  atomic.Pointer[error] // result of the last repair attempt

	// unmendable holds the blobs that the last mendAll could not mend although all servers responded. Each value is the
	// time at which the damage was found, which distinguishes it from later damage.
	unmendable atomic.Pointer[map[oci.Digest]time.Time]

	repaired, repairedBytes, sent, sentBytes, failed atomic.Int64
}

// New returns a Replicator for the hosted blobs in deps.Store. It starts no goroutines.
func New(cfg Config, deps Deps, log *slog.Logger) (*Replicator, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}

	r := &Replicator{
		cfg:        cfg,
		catalog:    deps.Catalog,
		log:        log,
		local:      newLocalBlobs(deps.Store, cfg.Grace, deps.Changed),
		peers:      &peers{conn: deps.Conn, reachable: deps.Reachable, sending: make(chan struct{}, maxSending)},
		uploads:    newForwardedUploads(),
		pushes:     newPushes(cfg.Grace),
		limiter:    rate.NewLimiter(rate.Inf, 0),
		collecting: make(chan struct{}, 1),
		planned:    make(chan struct{}, 1),
		damaged:    make(chan struct{}, 1),

		members:      deps.Members,
		missingHosts: deps.MissingHosts,
	}
	r.roster = &roster{
		self:    cfg.Node,
		ids:     deps.Catalog.Servers,
		member:  deps.Member,
		local:   r.local,
		peers:   r.peers,
		dropped: make(map[string]*server),
	}

	if deps.Store.Usage().Hosted == 0 { // a server with no blobs is new; see expectedBack
		r.roster.lastJoin = time.Now()
	}
	if cfg.RepairRate > 0 {
		r.limiter = rate.NewLimiter(rate.Limit(cfg.RepairRate), partBytes)
	}

	r.unmendable.Store(new(map[oci.Digest]time.Time))
	r.plan.Store(&plan{notReady: errors.New("the blob replicas have not been checked yet")})
	return r, nil
}

// Register adds the Replicator to a gRPC server, which must use the bulk codec.
func (r *Replicator) Register(s grpc.ServiceRegistrar) {
	replicaspb.RegisterReplicasServer(s, &service{r: r})
}

// Run checks and repairs this server's replicas until ctx is done. It waits for background work to stop and returns the
// context's error.
func (r *Replicator) Run(ctx context.Context) error {
	defer r.uploads.close()
	var repairs sync.WaitGroup
	defer repairs.Wait()
	repairs.Go(func() { r.executePlans(ctx) })
	repairs.Go(func() { r.mendReplicas(ctx) })
	return r.makePlans(ctx)
}

// Stats holds this server's view of replication. Counters are cumulative since the server started.
type Stats struct {
	// These counts are farm-wide, so all servers report similar values.
	UnderreplicatedBlobs int // under-replicated blobs, including AtRiskBlobs and Lost
	AtRiskBlobs          int // blobs that are down to their last replica
	Lost                 int // blobs that no live server has

	Hosted      int   // hosted blobs on this server
	HostedBytes int64 // total size of the hosted blobs
	Repairing   int   // blobs that this server still has to fetch
	Misplaced   int   // blobs held here until their assigned servers have them

	Repaired, RepairedBytes int64 // replicas that this server has fetched
	Sent, SentBytes         int64 // replicas that other servers have confirmed for pushes and drains
	Failed                  int64 // replicas that other servers failed to store
}

// Stats returns the current statistics.
func (r *Replicator) Stats() Stats {
	p := r.plan.Load()
	used := r.local.store.Usage()

	return Stats{
		UnderreplicatedBlobs: p.belowCopies,
		AtRiskBlobs:          p.lastCopy,
		Lost:                 len(p.lost),
		Hosted:               used.Hosted,
		HostedBytes:          used.HostedBytes,
		Repairing:            len(p.fetch),
		Misplaced:            p.misplaced,
		Repaired:             r.repaired.Load(),
		RepairedBytes:        r.repairedBytes.Load(),
		Sent:                 r.sent.Load(),
		SentBytes:            r.sentBytes.Load(),
		Failed:               r.failed.Load(),
	}
}

// IsLost reports whether d is in the catalog but was not on any live server at the last check. Unlike Stats.Lost, it
// includes the blobs of deleted images.
func (r *Replicator) IsLost(d oci.Digest) bool {
	p := r.plan.Load()
	return p.lost[d] || p.missing[d]
}
