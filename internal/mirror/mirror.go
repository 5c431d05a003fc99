package mirror

import (
	"context"
	"io"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// queryTimeout is added to the longest configured upstream timeout to get the time limit for a query.
	queryTimeout = 30 * time.Second
	// maxRepositories limits the size of each in-memory table that is keyed by repository.
	maxRepositories = 20_000
)

// Owners queries other nodes. See *tracker.Tracker for the implementation and method documentation.
type Owners interface {
	QueryOwner(
		ctx context.Context, key string, q tracker.Query,
		queryLocal func(context.Context, search.Attempt) (tracker.Response, error),
	) (tracker.Response, error)
	QueryServers(ctx context.Context, q tracker.Query) []tracker.Response
	FetchManifest(ctx context.Context, d oci.Digest, everywhere bool) (manifest []byte, ok bool)
	IsHeld(ctx context.Context, d oci.Digest) bool
	IsOwnedByServer(d oci.Digest) bool
	BlobChanged(d oci.Digest)
}

// Swarms fetches blobs from other nodes and from the upstream. See *transfer.Manager for the implementation and method
// documentation.
type Swarms interface {
	Get(w transfer.BlobRequest) (*transfer.Handle, error)
	Deleted(d oci.Digest)
	OpenColdRange(ctx context.Context, w transfer.BlobRequest, off, n int64) (_ io.ReadCloser, ok bool)
}

// Deps holds the dependencies of a Mirror. All are required.
type Deps struct {
	Store     *blobstore.Store
	Upstreams *Upstreams
	Owners    Owners
	Swarms    Swarms
	// Joined is closed once this node has joined the ring or has timed out waiting to join. Until then, pulls block
	// unless the content is stored locally.
	Joined <-chan struct{}
	// HasEgress indicates that this node may contact the upstreams.
	HasEgress bool
	Metrics   prometheus.Registerer
}

// A Mirror serves pulls from this host's clients and queries from other nodes. Stop it before closing its dependencies.
//
// Its read methods return the same authorization errors as Allow. They return oci.ErrNotFound if the repository does
// not have the content, and oci.ErrUnavailable if neither the farm nor the upstream can currently supply it.
type Mirror struct {
	cfg       Config
	store     *blobstore.Store
	upstreams *Upstreams
	owners    Owners
	swarms    Swarms
	hosted    Hosted
	policy    Policy
	ring      ringGate
	metrics   *metrics
	log       *slog.Logger

	names     *resolver
	access    *accessControl
	cache     *record.Cache
	served    *servedManifests
	repoLinks RepoLinks
	prefetch  *prefetcher
	skipped   *skippedLayers
	reports   *pullReports
	coverage  *coverage
	requests  *sharedRequests
}

// New returns a Mirror and registers its metrics with deps.Metrics. It panics if the metrics are already registered.
// It does not start any goroutines.
func New(cfg Config, deps Deps, log *slog.Logger) *Mirror {
	m := &Mirror{
		cfg:       cfg,
		store:     deps.Store,
		upstreams: deps.Upstreams,
		owners:    deps.Owners,
		swarms:    deps.Swarms,
		ring:      deps.Joined,
		log:       log,
		policy:    emptyPolicy{},
		metrics:   newMetrics(deps.Metrics),
		cache:     deps.Upstreams.cache,
		served:    newServedManifests(),
		repoLinks: NewRepoLinks(deps.Upstreams, deps.Owners),
		coverage:  newCoverage(),
		requests:  &sharedRequests{timeout: queryTimeout + longestTimeout(cfg)},
	}

	m.names = &resolver{
		cfg:           cfg,
		store:         m.store,
		upstreams:     m.upstreams,
		owners:        m.owners,
		cache:         m.cache,
		served:        m.served,
		policy:        m.policy,
		ring:          m.ring,
		hasEgress:     deps.HasEgress,
		metrics:       m.metrics,
		log:           log,
		requests:      m.requests,
		verifications: sharedRequests{timeout: verifyTimeout},
		failures:      lru.New[cacheKey, error](maxRepositories, failureTTL),
		failing:       recent.NewSet[string](failureBackoff),
		downloads:     lru.New[cacheKey, struct{}](maxRepositories, reportInterval),
	}

	m.access = newAccessControl(m.names)
	m.skipped = newSkippedLayers(m.names)
	m.reports = newPullReports(m.names)
	m.prefetch = newPrefetcher(m.names, m.swarms)
	deps.Upstreams.needsVerification = m.names.needsVerification
	deps.Upstreams.learnListing = m.names.learnListing
	deps.Upstreams.isPublicInFarm = m.names.isPublicInFarm
	return m
}

// AttachHosted sets the metadata source for repositories under Config.HostedPrefix. Call it before the first request.
func (m *Mirror) AttachHosted(h Hosted) { m.hosted, m.names.hosted = h, h }

// AttachPolicy sets the policy that provides pins, imports and blocks. Call it before the first request.
func (m *Mirror) AttachPolicy(p Policy) { m.policy, m.names.policy = p, p }

func longestTimeout(cfg Config) (longest time.Duration) {
	for _, u := range cfg.Upstreams {
		longest = max(longest, u.Client.Timeout)
	}
	return longest
}

// extendTimeout allows the client's request to go without progress for the given timeout, until done is called.
func extendTimeout(ctx context.Context, timeout time.Duration) (done func()) {
	meter := progress.From(ctx)
	closeRequest := meter.Open(timeout)
	return func() {
		closeRequest()
		meter.Record()
	}
}

// Stop cancels all queries and prefetches and waits for them to exit. Later pulls that need another node fail with
// transfer.ErrStopped. Stop is idempotent.
func (m *Mirror) Stop() {
	m.prefetch.stop()
	m.skipped.work.stop()
	m.reports.work.stop()
	m.names.verifications.stop()
	m.requests.stop()
}

// Served returns the bytes and responses that clients have received from the source s since the node started.
func (m *Mirror) Served(s transfer.Source) Served {
	served := &m.metrics.served[s]
	return Served{Bytes: served.bytes.Load(), Requests: served.requests.Load()}
}

// A ringGate is a channel that is closed once this node has joined the ring. See Deps.Joined.
type ringGate <-chan struct{}

func (g ringGate) isOpen() bool { return chans.IsClosed(g) }

func (g ringGate) await(ctx context.Context) error {
	if g.isOpen() {
		return nil
	}
	defer extendTimeout(ctx, timing.JoinWait)()
	return chans.Wait(ctx, g)
}
