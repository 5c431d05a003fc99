package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/ingest"
)

// Unmirrored returns at most maxUnmirrored names, each of which expires after unmirroredTTL.
const maxUnmirrored, unmirroredTTL = 8, 24 * time.Hour

// Upstreams sends requests to external registries, selecting the credentials for each repository. It implements
// ingest.Upstream and must be closed after use.
type Upstreams struct {
	cfg               Config
	clients           map[string]*upstream.Client
	unmirrored        *lru.Cache[string, struct{}]
	cache             *record.Cache
	store             *blobstore.Store
	log               *slog.Logger
	listings          publicListings
	credentials       *ClientCredentials
	rejections        *lru.Cache[oci.Repository, rejection]
	rejectedKeys      *lru.Cache[cacheKey, time.Time]             // when each tag or manifest was last rejected
	needsVerification func(context.Context, cacheKey, entry) bool // set to resolver.needsVerification by New
	learnListing      func(context.Context, cacheKey)             // set to resolver.learnListing by New
	isPublicInFarm    func(context.Context, cacheKey) bool        // set to resolver.isPublicInFarm by New
}

// OpenUpstreams creates clients for all configured upstreams. It sends no requests, so the upstreams need not be
// reachable. It returns all configuration errors, joined.
func OpenUpstreams(cfg Config, store *blobstore.Store, log *slog.Logger) (*Upstreams, error) {
	u := &Upstreams{
		cfg:          cfg,
		clients:      make(map[string]*upstream.Client),
		cache:        record.NewCache(record.Config{Server: cfg.Server, IsHosted: cfg.IsHosted}, store, log),
		store:        store,
		log:          log,
		listings:     newPublicListings(),
		rejections:   lru.New[oci.Repository, rejection](maxRepositories, 0),
		rejectedKeys: lru.New[cacheKey, time.Time](maxRepositories, rejectionTTL),
		unmirrored:   lru.New[string, struct{}](maxUnmirrored, unmirroredTTL),
	}
	u.credentials = newClientCredentials(u.client)

	limit := upstream.NewLimit(cfg.UpstreamRate)
	var errs []error
	for name, one := range cfg.Upstreams {
		one.Client.Name = name
		one.Client.Shared = limit
		one.Client.HostCAFile = cfg.HostCAFile
		one.Client.APIRoot = newAPIRootMemory(u.cache, name)

		client, err := upstream.New(one.Client, log.With(slog.String("upstream", name)))
		if err != nil {
			errs = append(errs, fmt.Errorf("upstream %s: %w", name, err))
			continue
		}
		u.clients[name] = client
	}

	return u, errors.Join(errs...)
}

// Close closes idle connections.
func (u *Upstreams) Close() {
	for _, c := range u.clients {
		c.Close()
	}
}

// Reload reads the host's CAs and the upstreams' certificate files again, and drops all cached tokens and credentials.
// An upstream whose files cannot be read keeps its old certificates.
func (u *Upstreams) Reload() error {
	hostCAs := upstream.ReadHostCAs(u.cfg.HostCAFile)
	var errs []error
	for name, c := range u.clients {
		if err := c.Reload(hostCAs); err != nil {
			errs = append(errs, fmt.Errorf("upstream %s: %w", name, err))
		}
	}
	return errors.Join(errs...)
}

// Credentials returns the client credential cache. Packages tracker and transfer use it to obtain pull tokens for other
// nodes.
func (u *Upstreams) Credentials() *ClientCredentials { return u.credentials }

// Stats returns statistics keyed by upstream name. Built-in upstreams are omitted until first used, so that they do not
// generate metrics or probes.
func (u *Upstreams) Stats() map[string]upstream.Stats {
	all := make(map[string]upstream.Stats, len(u.clients))
	for name, c := range u.clients {
		if stats := c.Stats(); stats.Requests > 0 || !u.cfg.Upstreams[name].Builtin {
			all[name] = stats
		}
	}
	return all
}

// Builtin returns the sorted names of the upstreams that the operator has not configured.
func (u *Upstreams) Builtin() []string {
	names := slices.Sorted(maps.Keys(u.cfg.Upstreams))
	return slices.DeleteFunc(names, func(name string) bool { return !u.cfg.Upstreams[name].Builtin })
}

// RecordUnmirrored records that a client requested an image from a registry that is not configured as an upstream.
func (u *Upstreams) RecordUnmirrored(registry string) { u.unmirrored.Set(registry, struct{}{}) }

// Unmirrored returns the registries recently passed to RecordUnmirrored, sorted by name. Engines pull from these
// registries directly.
func (u *Upstreams) Unmirrored() []string {
	names := u.unmirrored.Keys()
	slices.Sort(names)
	return names
}

// client returns the client of a repository's upstream, or oci.ErrNameUnknown when the node does not mirror that
// registry.
func (u *Upstreams) client(repo oci.Repository) (*upstream.Client, error) {
	c, ok := u.clients[repo.Upstream]
	if !ok {
		return nil, fmt.Errorf("%w: upstream %.100q is not configured", oci.ErrNameUnknown, repo.Upstream)
	}
	return c, nil
}

func (u *Upstreams) config(repo oci.Repository) Upstream { return u.cfg.Upstreams[repo.Upstream] }

// Ping checks that the named upstream responds like a registry. The upstream must be configured.
func (u *Upstreams) Ping(ctx context.Context, name string) error { return u.clients[name].Ping(ctx) }

// probe returns oci.ErrUnreachable unless the upstream of repo responds within the probe timeout.
func (u *Upstreams) probe(ctx context.Context, repo oci.Repository) error {
	client, err := u.client(repo)
	if err != nil {
		return err
	}
	return client.Probe(ctx)
}

// Blob implements ingest.Upstream. It reports a rejection by the upstream's storage server as a 403 error.
func (u *Upstreams) Blob(
	ctx context.Context, r ingest.Access, d oci.Digest, part ingest.Range,
) (ingest.Body, error) {
	var s *upstream.Stream
	k := record.BlobKey(r.Repository, d)
	allowed := requestAuth{
		credentials:   !r.Anonymous,
		remote:        r.Node != "",
		token:         r.Token,
		likelyPrivate: r.LikelyPrivate,
		listedIn:      r.ListedIn,
		isUnrecorded:  !u.cfg.Server, // see confirmRepoLink
	}
	repoLink, err := u.tryIdentities(ctx, k, allowed,
		func(who identity, c *upstream.Client) (_ record.Content, err error) {
			n := part.Length
			if who.client != "" { // request all remaining data now, before the credential expires
				n = part.Total
			}
			if s, err = c.Stream(ctx, r.Repository.Path, d, part.Offset, n); err != nil {
				return record.Content{}, err
			}
			return record.Content{Digest: d, Size: s.Size()}, nil
		})

	switch {
	case errors.Is(err, upstream.ErrStorageDenied):
		//nolint:errorlint // it must not be ErrUnavailable
		return ingest.Body{}, fmt.Errorf("%w: %v", oci.ErrDenied, err)
	case errors.Is(err, upstream.ErrStorage): // retrying on another node would not help
		//nolint:errorlint // as above
		return ingest.Body{}, fmt.Errorf("%w: %v", &oci.StatusError{Status: http.StatusForbidden}, err)
	case errors.Is(err, upstream.ErrNoRange) && part.Offset > 0:
		//nolint:errorlint // as above
		return ingest.Body{}, fmt.Errorf("%v: %w", err, &oci.MismatchError{Digest: d, Piece: -1})
	case err != nil:
		return ingest.Body{}, err
	}

	u.confirmRepoLink(ctx, k, repoLink)
	return ingest.Body{ReadCloser: s, End: s.End(), Size: s.Size(), Skip: s.Skip()}, nil
}

// confirmRepoLink caches a repository link after the upstream accepts a download, unless the link needs verification.
//
// It does nothing on an agent. This forces the agent to query a server, which caches the link so that other hosts can
// use the blob while the upstream is down (P3).
func (u *Upstreams) confirmRepoLink(ctx context.Context, k cacheKey, repoLink entry) {
	if !u.cfg.Server || u.needsVerification(ctx, k, repoLink) {
		return
	}
	if known, _ := u.cache.Get(k); known.Size > 0 { // some upstreams report a wrong size for range requests
		repoLink.Size = known.Size
	}
	u.cache.Set(k, repoLink)
}

// Flow implements ingest.Upstream.
func (u *Upstreams) Flow(repo oci.Repository) (f ingest.Flow) {
	if c, err := u.client(repo); err == nil {
		f.Bytes, f.Limited = c.Received()
		f.HedgeDelay = c.HedgeDelay()
		f.UnresponsiveFor = c.UnresponsiveFor()
	}
	return f
}

// Connections returns how many ranges of one blob may be read from repo's upstream concurrently. It returns 0 when the
// upstream does not support ranges, and -1 when the upstream is not configured.
func (u *Upstreams) Connections(repo oci.Repository) int {
	c, err := u.client(repo)
	switch {
	case err != nil:
		return -1
	case !c.Ranges():
		return 0
	case c.LimitsDownloads():
		return 1
	}
	return u.config(repo).Connections
}
