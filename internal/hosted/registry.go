package hosted

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// A Config determines which repositories are hosted and when unused content is removed.
type Config struct {
	// Node is the ID of this node.
	Node string
	// Name is the name of this node, for events.
	Name string
	// Server is set if this node is a server. An agent only resolves names.
	Server bool
	// Prefix is the upstream name of all hosted repositories. Default "farm.internal".
	Prefix string
	// CollectInterval is the time between garbage collections; 0 means never. Default 24 h.
	CollectInterval time.Duration
	// Grace is how long an unreferenced blob is kept. It must exceed the duration of a push, from the first blob to the
	// manifest. Default 1 h.
	Grace time.Duration
	// StaleTagTTL is how long tags resolve to their last known digest after the catalog has lost its quorum; 0 means
	// never. Default 1 h.
	StaleTagTTL time.Duration
	// Retention determines which tags and manifests are removed before each garbage collection. Default: none.
	Retention []Rule
	// UndoPeriod is how long a deletion can be undone, and how long retention then spares the image. Default 7 days.
	UndoPeriod time.Duration
}

// Default returns the default configuration. The caller must set Node.
func Default() Config {
	return Config{
		Prefix:          oci.DefaultHostedPrefix,
		CollectInterval: 24 * time.Hour,
		Grace:           time.Hour,
		StaleTagTTL:     time.Hour,
		UndoPeriod:      7 * 24 * time.Hour,
	}
}

// Catalog is the replicated state of the farm. Reads are linearizable unless their stale argument is true. Reads and
// writes fail with catalog.ErrNoQuorum if no leader is reachable.
type Catalog interface {
	writer
	resolver
	lister
	collector
	leader
}

type writer interface {
	Apply(ctx context.Context, creds auth.Credential, action catalog.Action) (catalog.Result, error)
	Index(ctx context.Context) (uint64, error)
	Latest(ctx context.Context) (catalog.View, error)
}

type resolver interface {
	LeaderSeen() time.Time
	Local() catalog.View
	Tag(ctx context.Context, repository, tag string, stale bool) (catalog.Tag, bool, error)
	Manifest(ctx context.Context, repository string, d oci.Digest, stale bool) (*catalog.Manifest, error)
	RepoLink(ctx context.Context, repository string, d oci.Digest, stale bool) (catalog.RepoLink, bool, error)
	Usage(ctx context.Context, d oci.Digest, stale bool) (isHeld, isKept bool, _ error)
}

type lister interface {
	Repositories(ctx context.Context, after string, n int, stale bool) ([]string, error)
	Tags(ctx context.Context, repository, after string, n int, stale bool) ([]catalog.Tag, bool, error)
	Referrers(
		ctx context.Context, repository string, d oci.Digest, artifactType string, stale bool,
	) ([]*catalog.Manifest, error)
}

type leader interface {
	Content(ctx context.Context) (catalog.View, error)
	Transact(ctx context.Context, decide func(catalog.View) ([]catalog.Action, error)) ([]catalog.Result, error)
}

type collector interface {
	Settings(ctx context.Context, prefix string, stale bool) ([]catalog.Setting, error)
	Status() catalog.Status
	Now(ctx context.Context) (time.Time, error)
	Setting(ctx context.Context, key string, stale bool) ([]byte, error)
	Unused(
		ctx context.Context, before time.Time, after catalog.RepoLinkCursor, n int,
	) ([]catalog.UnusedRepoLink, *catalog.RepoLinkCursor, error)
}

// RepoLinks is a node-local cache of repository links. It allows pulls by digest while the catalog is unavailable.
type RepoLinks interface {
	// Add caches a repository link. size is the size of the blob in bytes, or -1.
	Add(repo oci.Repository, d oci.Digest, size int64)
	// Remove drops a cached repository link.
	Remove(repo oci.Repository, d oci.Digest)
	// Find looks for a repository link on this node and then on all other nodes. size is -1 if it is unknown.
	Find(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, found bool)
}

// Deps holds the dependencies of a Registry. All are required.
type Deps struct {
	Store     *blobstore.Store
	Catalog   Catalog
	Replicas  *replicas.Replicator
	RepoLinks RepoLinks
	// Members returns the members of the farm.
	Members func() []member.Member
	// Ready blocks until the ring is available on this node, or until ctx is done.
	Ready func(ctx context.Context) error
}

// A Registry handles pushes, pulls, listings and deletions for hosted repositories. Servers must also call Run.
type Registry struct {
	cfg       Config
	store     *blobstore.Store
	catalog   Catalog
	replicas  *replicas.Replicator
	repoLinks RepoLinks
	members   func() []member.Member
	ready     func(ctx context.Context) error
	log       *slog.Logger

	unpublished *lru.Cache[string, receivedBlob] // by upload ID
	pulled      *lru.Cache[string, time.Time]    // time of the last recorded pull, by pullKey
	// pendingPulls holds the pull times that are not in the catalog yet, by pullKey. It has no size limit, because
	// losing a pull could let retention remove an image that is in use.
	pendingPulls sync.Map
	newPulls     chan struct{} // wakes storePulls

	roomRequests chan roomRequest // see MakeRoom
	stopped      chan struct{}    // closed when Run no longer reads roomRequests

	unlinked    sync.Map      // the oci.Image keys that AwaitUnlinked has yet to return
	newUnlinked chan struct{} // wakes AwaitUnlinked

	listed atomic.Pointer[imageList] // the last result of Images
}

// New returns a Registry. It starts no goroutines.
func New(cfg Config, deps Deps, log *slog.Logger) *Registry {
	return &Registry{
		cfg:         cfg,
		store:       deps.Store,
		catalog:     deps.Catalog,
		replicas:    deps.Replicas,
		repoLinks:   deps.RepoLinks,
		members:     deps.Members,
		ready:       deps.Ready,
		log:         log,
		unpublished: lru.New[string, receivedBlob](maxUnpublished, unpublishedTTL),
		newPulls:    make(chan struct{}, 1),
		pulled:      lru.New[string, time.Time](maxRecordedPulls, 0),

		roomRequests: make(chan roomRequest),
		stopped:      make(chan struct{}),
		newUnlinked:  make(chan struct{}, 1),
	}
}

// Run collects garbage at the configured interval, records pulls and serves MakeRoom, until ctx is done. Agents do not
// call it.
func (r *Registry) Run(ctx context.Context) error {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	tasks.Go(func() { r.storePulls(ctx) })
	tasks.Go(func() { r.serveRoomRequests(ctx) })
	r.collectLoop(ctx)
	return nil
}

// Prefix returns the upstream name shared by all hosted repositories.
func (r *Registry) Prefix() string { return r.cfg.Prefix }

// Hosts reports whether repo is a hosted repository.
func (r *Registry) Hosts(repo oci.Repository) bool {
	return r.cfg.Prefix != "" && repo.Upstream == r.cfg.Prefix
}

// maxRetries is the maximum number of retries for a write whose outcome is unknown.
const maxRetries = 3

// apply submits an action to the catalog on behalf of the caller in ctx. If the catalog rejects the action, apply
// returns an error, but the result still holds the log index.
func (r *Registry) apply(ctx context.Context, action catalog.Action) (catalog.Result, error) {
	result, err := r.catalog.Apply(ctx, auth.CallerOf(ctx).Authorization, action)
	if errors.Is(result.Err, oci.ErrDenied) { // the image is pinned or blocked
		return result, &auth.DeniedError{Message: result.Err.Error()}
	}
	if err == nil {
		err = result.Err
	}
	return result, err
}

// applyWithRetry is like apply, but retries if a leader change leaves the outcome unknown. Before each retry, it waits
// for a new leader and checks that isSafe returns true.
func (r *Registry) applyWithRetry(
	ctx context.Context, action catalog.Action, isSafe func() bool,
) (catalog.Result, error) {
	for retries := 0; ; retries++ {
		result, err := r.apply(ctx, action)
		if !errors.Is(err, catalog.ErrUncertain) || retries == maxRetries || r.writable(ctx) != nil || !isSafe() {
			return result, err
		}
	}
}

// writable waits for the ring to become available and checks that the catalog has a quorum. It returns
// catalog.ErrNoQuorum or the context's error on failure.
func (r *Registry) writable(ctx context.Context) error {
	if err := r.ready(ctx); err != nil {
		return err
	}
	_, err := r.catalog.Index(ctx)
	return err
}
