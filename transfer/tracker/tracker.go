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
	Self member.Member // this node, including its boot ID
}

// Validate returns an error if Self has no ID.
func (c Config) Validate() error {
	if c.Self.ID == "" {
		return errors.New("tracker: node id is required")
	}
	return nil
}

// Members provides the membership of the farm.
type Members interface {
	// View returns this node's current view of the ring.
	View() *ring.View
	// Lookup returns the member with the given ID, whether or not it is alive.
	Lookup(id string) (member.Member, bool)
	// Others returns the live members, excluding this node.
	Others() []member.Member
	// Version returns a number that changes whenever a member changes.
	Version() uint64
}

// Rings detects members whose ring differs from this node's.
type Rings interface {
	// OtherRings returns one live member for each ring that differs from this node's. The result is empty if all rings
	// match.
	OtherRings() []string
	// ObserveRingHash records the hash of another member's ring.
	ObserveRingHash(id string, hash uint64)
}

// Credentials provides the tokens that other nodes need to download from private repositories on behalf of this node's
// clients.
type Credentials interface {
	// PullToken returns a pull token for repo to send with a request to a peer, or "" if none is needed. It may block
	// on the upstream's token service.
	//
	// PullToken fails if the repository requires a client's credentials and the upstream does not exchange them for a
	// token. In that case, only this node can access the repository.
	PullToken(ctx context.Context, repo oci.Repository) (string, error)
}

// Deps holds the dependencies of a Tracker.
type Deps struct {
	Peers       *peers.Network
	Store       *blobstore.Store
	Members     Members
	Rings       Rings
	Credentials Credentials // optional
	// IsServer reports whether a node is a server according to gossip. If nil, all nodes are servers.
	IsServer func(id string) bool
}

// A Tracker locates the owners of content and the nodes that have a copy of each blob.
type Tracker struct {
	cfg              Config
	deps             Deps
	log              *slog.Logger
	holders          *holders
	announcer        *announcer
	claims           *claims
	distrusted       *recent.Set[distrustKey]
	unavailableCache atomic.Pointer[unavailableNodes]
	searcher         *search.Searcher
	swarms           Swarms // nil until Register is called
}

// A distrustKey identifies a node that sent corrupt data for a digest.
type distrustKey struct {
	digest oci.Digest
	node   string
}

// New returns a Tracker. Call Register and then Run to start it.
func New(cfg Config, deps Deps, log *slog.Logger) (*Tracker, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}

	t := &Tracker{
		cfg:        cfg,
		deps:       deps,
		log:        log,
		claims:     newClaims(cfg.Self.ID),
		distrusted: recent.NewSet[distrustKey](timing.BanDuration),
	}

	t.holders = newHolders(cfg.Self, t.isGone)
	t.announcer = newAnnouncer(t)
	t.searcher = &search.Searcher{
		Self:   cfg.Self.ID,
		Farm:   searchFarm{t},
		Prober: deps.Peers,
		Log:    log,
	}

	return t, nil
}

// Run announces this node's blobs to their owners until ctx is done. It waits for announcements in flight and returns
// ctx.Err().
func (t *Tracker) Run(ctx context.Context) error {
	t.announcer.run(ctx)
	return ctx.Err()
}

// Documents answers other nodes' queries for metadata that this node owns or has cached.
type Documents interface {
	RecordSource
	Document(ctx context.Context, q Query) (Response, error)
}

// Swarms reports on the blobs that this node is fetching or serving.
type Swarms interface {
	// Holding returns a blob's piece list and the pieces that this node has. ok is false if the blob has no swarm or no
	// piece list yet.
	Holding(d oci.Digest) (_ Holding, ok bool)
	// Unfinished returns the incomplete blobs that have a swarm on this node.
	Unfinished() []oci.Digest
}

// Register registers the Tracker service with the peer gRPC server. Call it once, before Run.
func (t *Tracker) Register(s *grpc.Server, documents Documents, swarms Swarms) {
	t.swarms = swarms
	trackerpb.RegisterTrackerServer(s, &service{t: t, documents: documents, swarms: swarms})
}

// BlobChanged reports that this node has stored or deleted a blob, so that Run announces the change to the blob's
// owner. It does not block.
func (t *Tracker) BlobChanged(d oci.Digest) { t.announcer.blobChanged(d) }

// Holder returns a live, unimpaired node that has the entire blob, or "" if none is known. It prefers the given zone
// and skips the nodes in without. Holders announce a blob only to its owner, so on other nodes Holder often finds
// nothing.
func (t *Tracker) Holder(d oci.Digest, zone string, without []string) string {
	without = slices.Concat(without, t.Distrusted(d))
	for _, anyZone := range []bool{false, true} {
		found := t.holders.find(d, 1, func(id string) bool {
			m, _ := t.deps.Members.Lookup(id)
			inZone := anyZone || m.Zone == zone
			return inZone && !m.Impaired && !slices.Contains(without, id)
		})
		if len(found) > 0 {
			return found[0]
		}
	}

	return ""
}

// Holders returns up to limit live nodes known to have the entire blob, excluding the given nodes.
func (t *Tracker) Holders(d oci.Digest, without []string, limit int) []string {
	without = slices.Concat(without, t.Distrusted(d))
	return t.holders.find(d, limit, func(id string) bool { return !slices.Contains(without, id) })
}

// SampleHolders is like Holders, but returns a random sample in random order. Its cost does not depend on the number of
// holders (P14).
func (t *Tracker) SampleHolders(d oci.Digest, without []string) []string {
	without = slices.Concat(without, t.Distrusted(d))
	return t.holders.sample(d, func(id string) bool { return !slices.Contains(without, id) })
}

// AddHolder records that a node has the whole blob, as if the node had announced it.
func (t *Tracker) AddHolder(d oci.Digest, id string) { t.holders.add(d, id) }

// AddPartialHolder records that a member has part of a blob. It ignores non-members.
func (t *Tracker) AddPartialHolder(d oci.Digest, id string) {
	if _, ok := t.deps.Members.Lookup(id); ok {
		t.holders.addPartial(d, id)
	}
}

// Forget removes the given nodes from the blob's holders. Call it when they turn out to have no part of the blob.
func (t *Tracker) Forget(d oci.Digest, ids ...string) { t.holders.remove(d, ids...) }

// Distrust records that a node sent corrupt data or a corrupt piece list for d. The node is excluded from the holders
// of d for timing.BanDuration.
func (t *Tracker) Distrust(d oci.Digest, id string) { t.distrusted.Add(distrustKey{d, id}) }

// Distrusted returns the nodes that Distrust has recently recorded for d.
func (t *Tracker) Distrusted(d oci.Digest) []string {
	var ids []string
	for _, l := range t.distrusted.Keys() {
		if l.digest == d {
			ids = append(ids, l.node)
		}
	}
	return ids
}

// IsServer reports whether a node is a server according to gossip. It is a routing hint and must not be used for
// authorization.
func (t *Tracker) IsServer(id string) bool { return t.deps.IsServer == nil || t.deps.IsServer(id) }

// RecordContact marks a peer as reachable and records its ring hash. Call it on receiving a message from the peer.
func (t *Tracker) RecordContact(id string, ringHash uint64) {
	t.deps.Peers.MarkAlive(id)
	t.deps.Rings.ObserveRingHash(id, ringHash)
}

// Fallbacks returns the number of times this node contacted the upstream because no owner was reachable.
func (t *Tracker) Fallbacks() int64 { return t.searcher.Fallbacks() }

// pullToken returns the token to send with a query about repo, or "" if none is needed. An error means that only this
// node can access the repository.
func (t *Tracker) pullToken(ctx context.Context, repo oci.Repository) (string, error) {
	if t.deps.Credentials == nil || repo == (oci.Repository{}) {
		return "", nil
	}
	return t.deps.Credentials.PullToken(ctx, repo)
}

// partialBlobs returns the blobs that are partially stored or being fetched.
func (t *Tracker) partialBlobs() []oci.Digest {
	stored := t.deps.Store.PartialDigests()
	if t.swarms == nil {
		return stored
	}
	return append(t.swarms.Unfinished(), stored...)
}
