package tracker

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/recent"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/search"
)

// Config holds the settings of a Tracker.
type Config struct {
	Self member.Member // this node, with its boot id

	// UpstreamFallback lets this node read the upstream itself when no owner is reachable. Default: true.
	UpstreamFallback bool
}

// Default returns the default settings. Self is empty.
func Default() Config {
	return Config{UpstreamFallback: true}
}

// Validate returns an error when Self has no id.
func (c Config) Validate() error {
	if c.Self.ID == "" {
		return errors.New("tracker: node id is required")
	}
	return nil
}

// Members provides the membership of the farm.
type Members interface {
	// View returns the ring as this node sees it now.
	View() *ring.View
	// Lookup returns the member with an id, whether it is alive or not.
	Lookup(id string) (member.Member, bool)
	// Others returns the members that are alive, without this node.
	Others() []member.Member
	// Version returns a number that changes with every change of a member.
	Version() uint64
}

// Rings compares the rings of the members.
type Rings interface {
	// OtherRings returns one live member of each ring that differs from this node's. It returns nothing when all rings
	// are the same.
	OtherRings() []string
	// ObserveRingHash notes the hash of another member's ring.
	ObserveRingHash(id string, hash uint64)
}

// Credentials lets other nodes read private repositories from the upstream for this node's clients.
type Credentials interface {
	// PullToken returns a token for pulls from one repository, to be sent to another node together with a request. It
	// returns "" when none is needed. It fails when a client's login is needed and the upstream gives no token for it:
	// then only this node can read the repository from the upstream. It may block until the upstream's token service
	// responds.
	PullToken(ctx context.Context, repo oci.Repository) (string, error)
}

// Parts are the dependencies of a Tracker.
type Parts struct {
	Peers       *peers.Network
	Store       *blobstore.Store
	Members     Members
	Rings       Rings
	Credentials Credentials // nil means that there are none
	// IsServer reports whether gossip says that a node is a server. nil means that all are.
	IsServer func(id string) bool
}

// A Tracker knows which node owns a name and which nodes have a blob.
type Tracker struct {
	cfg       Config
	parts     Parts
	log       *slog.Logger
	holders   *holders
	announcer *announcer
	claims    *claims
	liars     *recent.Set[liar]
	absences  atomic.Pointer[absences]
	searcher  *search.Searcher
	swarms    Swarms // set by Register; nil before
}

// A liar is a node that has sent a manifest, a blob or a piece list that does not match its digest.
type liar struct {
	digest oci.Digest
	node   string
}

// New returns a Tracker. The caller calls Register, and then Run.
func New(cfg Config, parts Parts, log *slog.Logger) (*Tracker, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	t := &Tracker{
		cfg: cfg, parts: parts, log: log, claims: newClaims(cfg.Self.ID), liars: recent.NewSet[liar](timing.Distrust),
	}
	t.holders = newHolders(cfg.Self, t.isGone)
	t.announcer = newAnnouncer(t)
	t.searcher = &search.Searcher{
		Self: cfg.Self.ID, AllowFallback: cfg.UpstreamFallback, Farm: searchFarm{t}, Prober: parts.Peers, Log: log,
	}
	return t, nil
}

// Run announces this node's blobs to their owners until ctx is done. It returns when all announcements have ended.
func (t *Tracker) Run(ctx context.Context) error {
	t.announcer.run(ctx)
	return ctx.Err()
}

// Documents handles the queries of other nodes about documents that this node owns or has cached.
type Documents interface {
	RecordSource
	Document(ctx context.Context, q Query) (Response, error)
}

// Swarms knows the blobs that this node is fetching or serving now.
type Swarms interface {
	// Holding returns the piece list of a blob and the pieces that this node has. ok is false when the blob is not in
	// use or has no piece list yet.
	Holding(d oci.Digest) (_ Holding, ok bool)
	// Unfinished returns the blobs that are in use and not whole on this node.
	Unfinished() []oci.Digest
}

// Register adds the tracker's calls to the gRPC server of the peer listener. Call it once, before Run.
func (t *Tracker) Register(s *grpc.Server, documents Documents, swarms Swarms) {
	t.swarms = swarms
	trackerpb.RegisterTrackerServer(s, &service{t: t, documents: documents, swarms: swarms})
}

// BlobChanged makes Run announce to a blob's owner that this node has stored or deleted the blob. It does not block.
func (t *Tracker) BlobChanged(d oci.Digest) { t.announcer.blobChanged(d) }

// Holder returns a live node that has the whole blob and is not impaired, or "" when this node knows of none. It
// prefers a node of the given zone. Nodes in without are left out. An owner knows the holders that have announced
// themselves; other nodes know few.
func (t *Tracker) Holder(d oci.Digest, zone string, without []string) string {
	without = slices.Concat(without, t.Distrusted(d))
	for _, anyZone := range []bool{false, true} {
		found := t.holders.find(d, 1, func(id string) bool {
			m, _ := t.parts.Members.Lookup(id)
			inZone := anyZone || m.Zone == zone
			return inZone && !m.Impaired && !slices.Contains(without, id)
		})
		if len(found) > 0 {
			return found[0]
		}
	}
	return ""
}

// Holders returns at most limit live nodes that have the whole blob, as far as this node knows. Nodes in without are
// left out.
func (t *Tracker) Holders(d oci.Digest, without []string, limit int) []string {
	without = slices.Concat(without, t.Distrusted(d))
	return t.holders.find(d, limit, func(id string) bool { return !slices.Contains(without, id) })
}

// AddHolder records that a node has the whole blob, as if the node had announced it.
func (t *Tracker) AddHolder(d oci.Digest, id string) { t.holders.add(d, id) }

// AddPart records that a member has a part of a blob. It ignores a node that is no member.
func (t *Tracker) AddPart(d oci.Digest, id string) {
	if _, ok := t.parts.Members.Lookup(id); ok {
		t.holders.addPart(d, id)
	}
}

// Forget removes nodes from the holders of a blob: they turned out to have nothing of it.
func (t *Tracker) Forget(d oci.Digest, ids ...string) { t.holders.remove(d, ids...) }

// Distrust records that a node has sent wrong bytes or a false piece list for d. It does not count as a holder of d for
// timing.Distrust.
func (t *Tracker) Distrust(d oci.Digest, id string) { t.liars.Add(liar{d, id}) }

// Distrusted returns the nodes that Distrust has recently recorded for d.
func (t *Tracker) Distrusted(d oci.Digest) []string {
	var ids []string
	for _, l := range t.liars.Keys() {
		if l.digest == d {
			ids = append(ids, l.node)
		}
	}
	return ids
}

// IsServer reports whether gossip says that a node is a server. It is a hint for choosing which node to call, never a
// permission.
func (t *Tracker) IsServer(id string) bool { return t.parts.IsServer == nil || t.parts.IsServer(id) }

// Heard records that another node has sent a message: it is reachable, and its ring has this hash.
func (t *Tracker) Heard(id string, ringHash uint64) {
	t.parts.Peers.MarkAlive(id)
	t.parts.Rings.ObserveRingHash(id, ringHash)
}

// AllowsFallback reports whether this node may read blobs from the upstream that it does not own.
func (t *Tracker) AllowsFallback() bool { return t.cfg.UpstreamFallback }

// Fallbacks returns how often this node has read the upstream because no owner was reachable.
func (t *Tracker) Fallbacks() int64 { return t.searcher.Fallbacks() }

// pullToken returns the token that accompanies a query about a repository, or "" when none is needed. An error means
// that only this node can read the repository from the upstream.
func (t *Tracker) pullToken(ctx context.Context, repo oci.Repository) (string, error) {
	if t.parts.Credentials == nil || repo == (oci.Repository{}) {
		return "", nil
	}
	return t.parts.Credentials.PullToken(ctx, repo)
}

// partialBlobs returns the blobs of which this node has a part, or which it is fetching.
func (t *Tracker) partialBlobs() []oci.Digest {
	stored := t.parts.Store.PartialDigests()
	if t.swarms == nil {
		return stored
	}
	return append(t.swarms.Unfinished(), stored...)
}
