package mirror

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/lru"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// questionTimeout bounds a question to the owner or to an upstream that clients wait for.
const questionTimeout = 30 * time.Second

// Owners finds the node that owns a tag or a digest, and asks it. *tracker.Tracker implements it.
type Owners interface {
	// Ask sends q to the trusted node that owns key. It calls own instead when this node is the owner, when only this node has a
	// credential for the repository, or when no owner can answer.
	Ask(ctx context.Context, key string, q tracker.Question, own func(context.Context) (tracker.Answer, error)) (tracker.Answer, error)
	// AskMembers returns the cached answers of the other trusted nodes to q.
	AskMembers(ctx context.Context, q tracker.Question) []tracker.Answer
	// AskHolders returns a manifest from a node that has it. With everywhere it may ask all nodes. ok is false if none has.
	AskHolders(ctx context.Context, d oci.Digest, q tracker.Question, everywhere bool) (a tracker.Answer, ok bool)
	// BlobChanged announces that this node has stored or deleted a blob.
	BlobChanged(d oci.Digest)
}

// Swarms fetches blobs from other nodes and from the upstream. *transfer.Engine implements and documents it.
type Swarms interface {
	Get(w transfer.Want) (*transfer.Handle, error)
	Deleted(d oci.Digest)
	Peek(w transfer.Want) *transfer.Handle
	Block(ctx context.Context, w transfer.Want, size, off, n int64) ([]byte, transfer.Source, error)
}

// Parts holds the dependencies of a Mirror. All are needed, except Pins, and Hosted in a farm that hosts nothing.
type Parts struct {
	Store     *blobstore.Store
	Upstreams *Upstreams
	Owners    Owners
	Swarms    Swarms
	Hosted    Hosted
	Pins      Pins // nil: nothing is pinned
	// Joined is closed when this node knows the ring. Pulls of content that is not on this node wait for it.
	Joined <-chan struct{}
	// HasEgress reports whether this node can reach the upstreams.
	HasEgress func() bool
	Metrics   prometheus.Registerer
}

// A Mirror answers the pulls of this host's clients and the questions of other nodes. Stop it before its parts are closed.
type Mirror struct {
	cfg       Config
	store     *blobstore.Store
	upstreams *Upstreams
	owners    Owners
	swarms    Swarms
	hosted    Hosted
	pins      Pins
	joined    <-chan struct{}
	hasEgress func() bool
	metrics   *metrics
	log       *slog.Logger

	links       *links
	types       *answerCache[link, namedType]
	tags        *tagCache
	prefetch    *prefetcher
	permissions *access.Permissions
	vouchers    *lru.Cache[credentialUse, []string] // the nodes that have passed a permission on; none for those that this node got itself
	secret      *access.Secret
	requests    sharedRequests
	questions   atomic.Uint64 // counts the questions of answerInShare, for their keys
	memberRates sync.Map      // memberRate to its *rate.Limiter, see limitMember
	turns       sync.Map      // the key of a read from an upstream to a channel, see awaitTurn
}

// New returns a Mirror and registers its metrics with parts.Metrics. It starts no goroutine. It panics when another
// Mirror's metrics are registered there.
func New(cfg Config, parts Parts, log *slog.Logger) *Mirror {
	m := &Mirror{
		cfg: cfg, store: parts.Store, upstreams: parts.Upstreams, owners: parts.Owners, swarms: parts.Swarms, hosted: parts.Hosted,
		joined: parts.Joined, hasEgress: parts.HasEgress, metrics: newMetrics(parts.Metrics), log: log,
		links: parts.Upstreams.links, tags: newTagCache(parts.Store, parts.Upstreams.trusted, parts.Upstreams.tagTTL, log), pins: parts.Pins,
		permissions: access.NewPermissions(maxPermissions), secret: access.NewSecret(),
		vouchers: lru.New[credentialUse, []string](maxPermissions, 0),
		requests: sharedRequests{timeout: questionTimeout},
	}
	m.types = newAnswerCache[link, namedType](typeRecord, maxNamedTypes, parts.Store, parts.Upstreams.trusted, log)
	m.prefetch = newPrefetcher(cfg, parts.Store, m.links, parts.Swarms, parts.Joined, log)
	return m
}

// Stop cancels all questions and prefetches and blocks until they have ended. Later pulls that need another node fail with
// transfer.ErrStopped. It may be called twice.
func (m *Mirror) Stop() {
	m.prefetch.stop()
	m.requests.stop()
}

// Served returns the bytes and responses that clients have got from the source s since the node started.
func (m *Mirror) Served(s transfer.Source) Served {
	served := &m.metrics.served[s]
	return Served{Bytes: served.bytes.Load(), Requests: served.requests.Load()}
}

// AddLink remembers that a hosted repository has a blob of size bytes, or of an unknown size if size is -1.
func (m *Mirror) AddLink(repo oci.Repository, d oci.Digest, size int64) { m.links.add(repo, d, size) }

// RemoveLink forgets that a hosted repository has a blob.
func (m *Mirror) RemoveLink(repo oci.Repository, d oci.Digest) { m.links.remove(repo, d) }

// FindLink reports whether this node, or else another trusted one, knows that a hosted repository has a blob. It stores a link that
// another node reports. The size is in bytes, or -1 if no node knows it.
func (m *Mirror) FindLink(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, found bool) {
	a, found := m.links.answer(repo, d)
	if !found {
		a, found = m.findLinkElsewhere(ctx, repo, d, nil)
	}
	return a.Size, found
}

// awaitRing blocks until this node knows the ring. It fails with the error of ctx.
func (m *Mirror) awaitRing(ctx context.Context) error {
	select {
	case <-m.joined:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
