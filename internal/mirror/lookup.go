package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// These aliases shorten the names of the two types that most of this package handles.
type (
	cacheKey = record.Key
	entry    = record.Entry
)

const (
	// retryAfter is how long the last known entry is served before a failed refresh is retried.
	retryAfter = 2 * time.Second
	// renewalWait is how long a lookup waits for a repository link to be refreshed before returning the expired link.
	// The refresh continues in the background.
	renewalWait = 2 * time.Second
	// failureBackoff is how long startSmall and startLinkCheck are disabled for an upstream after it fails.
	failureBackoff = time.Minute
	// maxDirectAttempts limits how many times resolveDirectly sends a request that keeps failing with 429. It retries
	// only if the response has no rate limit details; see oci.TooManyRequestsError.Bare.
	maxDirectAttempts = 5
)

var (
	errNoEgress = oci.FarmError("no server can reach the upstream, and this host has no direct upstream access")
	errSlow     = fmt.Errorf("no response from the upstream yet: %w", oci.ErrUnavailable)
)

// A resolver looks up upstream tags, digests and lists. It does not authorize clients; its callers specify which
// credentials a lookup may use. This file implements the requesting side, and resolve.go implements the server side.
type resolver struct {
	cfg       Config
	store     *blobstore.Store
	upstreams *Upstreams
	owners    Owners
	cache     *record.Cache
	served    *servedManifests
	policy    Policy
	hosted    Hosted
	ring      ringGate
	hasEgress bool
	metrics   *metrics
	log       *slog.Logger

	requests      *sharedRequests
	verifications sharedRequests              // see verify
	failures      *lru.Cache[cacheKey, error] // see recordFailure
	inFlight      sync.Map                    // maps cacheKey to a channel; see awaitInFlight
	// failing holds the upstreams that recently failed a request. See failureBackoff.
	failing *recent.Set[string]
	// downloads holds the manifests that this node recently downloaded. See pullReports.
	downloads *lru.Cache[cacheKey, struct{}]
}

// lookUp returns the entry for k, refreshing the local cache if necessary. If the refresh is slow, it returns the last
// known entry. Manifest entries include the body.
//
// If r is withoutCredentials, the result may be served to any client.
func (n *resolver) lookUp(ctx context.Context, k cacheKey, r requestAuth) (entry, error) {
	old, hasOld := n.readable(k, r)
	credsMayHelp := r.credentials && !old.IsPrivate()
	inBackoff := time.Now().Before(old.RetryAt()) && !credsMayHelp
	if hasOld && (n.isFresh(k, old) || inBackoff) {
		return old, nil
	}

	defer n.extendForUpstream(ctx, k.Repo)()
	request, err := n.requests.join(ctx, "server "+k.String()+r.key(), func(ctx context.Context) (any, error) {
		e, mayResolveDirectly, err := n.queryOwner(ctx, k, r)
		if err != nil {
			return n.afterFailure(ctx, k, r, err, mayResolveDirectly)
		}
		return e, nil
	})
	if err != nil {
		return entry{}, err
	}

	wait := timing.StaleWait
	if hasOld && k.IsRepoLink() {
		wait = renewalWait
	} else {
		defer request.leave()
	}

	waiting, cancel := context.WithTimeoutCause(ctx, wait, errSlow)
	defer cancel()
	if e, err := await[entry](waiting, request); !errors.Is(err, errSlow) {
		return e, err
	}

	if e, ok := n.lastKnown(ctx, k, r); ok {
		return n.markStale(ctx, k, e, errSlow), nil
	}
	return await[entry](ctx, request)
}

// startLinkCheck looks up the repository link k in the background, so that a later access check does not have to wait.
// It applies only to blobs in public or shared manifests. It skips blobs owned by a server, because the server caches
// the link during its own download.
func (n *resolver) startLinkCheck(ctx context.Context, k cacheKey) {
	d := k.Ref.Digest
	if !n.ring.isOpen() || n.failing.Has(k.Repo.Upstream) {
		return
	}
	if !n.served.isListedInOpenManifest(k.Repo, d) || n.owners.IsOwnedByServer(d) {
		return
	}

	n.requests.start(ctx, "link "+k.String(), func(ctx context.Context) {
		_, _ = n.lookUp(ctx, k, withoutCredentials) // the client's access check reports any error
	})
}

// afterFailure handles a failed lookup of k, falling back to a cached entry where allowed. If mayResolveDirectly is
// true, it may first try to resolve a tag at the upstream.
//
// By this point, tryIdentities has retried a 401, 403, 404 or 429 with every permitted identity, and Owners.QueryOwner
// has retried a 403, 429, 5xx or timeout on other nodes.
func (n *resolver) afterFailure(
	ctx context.Context, k cacheKey, r requestAuth, err error, mayResolveDirectly bool,
) (entry, error) {
	n.reinstatePinned(ctx, k, err)
	switch {
	// Fall back to the last known entry if the result is inconclusive. This covers connection failures, timeouts, 408,
	// 429 and 5xx statuses, HTML pages, and rejections that do not invalidate the cache.
	case isOutage(err), errors.Is(err, oci.ErrInconclusive):
		last, ok := n.lastKnown(ctx, k, r)
		if ok && k.Kind == tracker.ResolveTag && mayResolveDirectly {
			if e, ok := n.resolveDirectly(ctx, k, r); ok {
				return e, nil
			}
			last, ok = n.lastKnown(ctx, k, r) // the tag may have moved meanwhile
		}
		if !ok && n.wasUnsigned(ctx, k, r) {
			return entry{}, oci.ErrNotFound
		}
		if !ok {
			return entry{}, err
		}
		return n.markStale(ctx, k, last, err), nil
	// After a 412 or 451 for a manifest, older entries must not be served.
	case isForbidden(k, err):
	// After any other status, keep serving the manifest or blob if the farm still has it.
	case k.IsRepoLink():
		if e, ok := n.stillReadable(ctx, k, r); ok {
			return e, nil
		}
	}

	// Return the status to the client. Only 401, 403, 404, 410, 412 and 451 invalidate the cached entry.
	n.recordRejection(k, r, err)
	return entry{}, err
}

// resolveDirectly resolves a tag by querying the upstream from this node, bypassing the servers. This can succeed if a
// server's failure affected only one request or that server's address (P16). Errors are ignored, since this node may be
// firewalled, banned or missing the farm's credentials.
func (n *resolver) resolveDirectly(ctx context.Context, k cacheKey, r requestAuth) (entry, bool) {
	ctx, cancel := context.WithTimeout(ctx, timing.DirectRequestWait)
	defer cancel()

	r.skipRejectionCache = true
	for range maxDirectAttempts {
		e, err := n.fetch(ctx, k, r)
		if err == nil && n.permits(r, k.Repo, e) {
			n.cacheEntry(ctx, k, e)
			return e, true
		}
		if !isBareLimit(err) {
			break
		}
	}

	return entry{}, false
}

// cached returns the entry for k from this node's cache, if r permits it and it is fresh.
func (n *resolver) cached(k cacheKey, r requestAuth) (entry, bool) {
	e, ok := n.readable(k, r)
	return e, ok && n.isFresh(k, e)
}

// readable returns the entry for k from this node's cache, regardless of age, if r permits it. If k is a blob, it also
// persists the repository link, because links that are in use must survive a restart (P15).
func (n *resolver) readable(k cacheKey, r requestAuth) (entry, bool) {
	e, ok := n.cache.Get(k)
	if !ok || !n.permits(r, k.Repo, e) {
		return entry{}, false
	}
	if k.Kind == tracker.StatBlob {
		n.cache.PersistBlobLink(k)
	}
	return n.withStoredBody(k, e)
}

// permits reports whether e may be served: private content needs a credential, and deleted content is never served.
func (n *resolver) permits(r requestAuth, repo oci.Repository, e entry) bool {
	if !e.HasContent() {
		return false
	}
	return r.credentials || n.upstreams.isOpen(repo, e)
}

// isFresh reports whether the entry e for k can be served without revalidating it.
func (n *resolver) isFresh(k cacheKey, e entry) bool {
	lifetime := record.MaxTTL
	if !k.IsRepoLink() {
		lifetime = min(lifetime, n.upstreams.config(k.Repo).TagTTL)
	}

	switch {
	case !e.IsExpired() && time.Since(e.At()) < lifetime:
		return true
	case !k.IsRepoLink():
		return false
	case k.Kind == tracker.GetManifest: // the upstream may block a manifest at any time
		return false
	case n.served.isListedInOpenManifest(k.Repo, k.Ref.Digest):
		return true
	case e.IsPrivate(): // client permissions expire separately, so only shared links need revalidation
		return !n.upstreams.isOpen(k.Repo, e)
	}

	_, err := n.store.Stat(k.Ref.Digest) // see stillReadable
	return err == nil
}

// queryOwner fetches a new entry from the server that owns k, and caches it. It queries the upstream instead if this
// node is the owner or no server responds. On error, mayResolveDirectly reports whether the caller should try
// resolveDirectly.
func (n *resolver) queryOwner(
	ctx context.Context, k cacheKey, r requestAuth,
) (_ entry, mayResolveDirectly bool, _ error) {
	if err := n.ring.await(ctx); err != nil {
		return entry{}, false, err
	}

	if k.Kind == tracker.StatBlob && r.credentials {
		r.likelyPrivate = n.served.isLikelyPrivate(k.Repo, k.Ref.Digest)
	}

	var own entry
	mayResolveDirectly = n.hasEgress
	queryLocal := func(ctx context.Context, a search.Attempt) (_ tracker.Response, err error) {
		if !n.cfg.Server && !n.hasEgress {
			return tracker.Response{}, errNoEgress
		}
		if errors.Is(a.Cause, oci.ErrUnreachable) {
			if err := n.upstreams.probe(ctx, k.Repo); err != nil {
				return tracker.Response{}, err
			}
		}

		own, err = n.resolve(ctx, k, r)
		mayResolveDirectly = isBareLimit(err) || ctx.Err() != nil
		return own.ForPeer(), err
	}

	q := k.Query()
	q.Anonymous = !r.credentials
	q.LikelyPrivate = r.likelyPrivate
	q.ListedIn = n.upstreams.listings.listedIn(k)
	q.HedgeDelay = n.upstreams.Flow(k.Repo).HedgeDelay
	reply, err := n.owners.QueryOwner(ctx, k.OwnerKey(), q, queryLocal)
	if err != nil {
		return entry{}, mayResolveDirectly, err
	}
	if !reply.IsRemote {
		return own, false, nil
	}

	e := record.FromPeer(k, reply, time.Now())
	n.cacheEntry(ctx, k, e)
	if !n.permits(r, k.Repo, e) { // the repository is shared on the server but not on this node
		return entry{}, false, oci.ErrUnauthorized
	}
	return e, false, nil
}

// cacheEntry caches e and stores any manifest in e.Body. For a tag, it also caches the manifest's repository link.
// It returns e with its stamp.
func (n *resolver) cacheEntry(ctx context.Context, k cacheKey, e entry) entry {
	e = n.cache.Set(k, e)
	if k.IsList() {
		return e
	}

	if e.Body != nil {
		n.storeManifest(k.Repo, e.Digest, manifestTypeOf(e.Body), e.Body)
		n.storeEmbedded(ctx, k.Repo, e)
	}

	if k.Kind != tracker.ResolveTag || e.MediaType == "" {
		return e
	}
	manifest := record.DigestKey(k.Repo, e.Digest)
	if n.upstreams.isOpen(k.Repo, e) || !n.upstreams.wasOpen(manifest) { // a private tag's manifest may be public
		n.cache.Set(manifest, e)
	}
	return e
}

// lastKnown returns the newest entry for k from this node or any server. It returns false if there is no entry that may
// be served during an outage (P15).
func (n *resolver) lastKnown(ctx context.Context, k cacheKey, r requestAuth) (entry, bool) {
	e, ok, poll := n.latestAndPoll(ctx, k, r)
	if k.Kind == tracker.ResolveTag {
		e, ok = n.afterPoll(ctx, k, r, e, ok, poll)
	}

	if ok && k.Kind == tracker.GetManifest {
		e.Body, ok = n.findManifest(ctx, e.Digest, true)
	}
	if ok && k.Kind == tracker.ResolveTag {
		ok = !n.wasForbidden(ctx, record.DigestKey(k.Repo, e.Digest))
	}
	return e, ok
}

// markStale marks e as stale after a refresh has failed with cause. It caches and returns the updated entry.
func (n *resolver) markStale(ctx context.Context, k cacheKey, e entry, cause error) entry {
	e = e.Stale(cause, time.Now().Add(retryAfter))
	n.cacheEntry(ctx, k, e)

	n.failing.Add(k.Repo.Upstream)
	if !k.IsRepoLink() {
		n.metrics.staleResponses.Inc()
	}
	if k.Kind == tracker.ResolveTag {
		n.log.Warn("serving the last known digest for a tag", slog.String("repository", k.Repo.String()),
			slog.String("tag", k.Ref.Tag), slog.Any("error", cause))
	}

	return e
}

// latest returns the newest entry for k from this node or any server. It returns false if there is no entry or r does
// not permit it.
func (n *resolver) latest(ctx context.Context, k cacheKey, r requestAuth) (entry, bool) {
	e, ok := n.cache.Latest(k, r.credentials, cachedOnServers(ctx, n.owners, k))
	if ok && e.Kind() == record.Warmed { // the tag inherits its manifest's access
		if repoLink, ok := n.latest(ctx, record.DigestKey(k.Repo, e.Digest), r); ok {
			e = e.WithAccess(repoLink.Access())
		}
	}
	return e, ok && n.permits(r, k.Repo, e)
}

func cachedOnServers(ctx context.Context, owners Owners, k cacheKey) []entry {
	sent := time.Now() // taken before the request, so that network delay cannot make an entry look newer
	var entries []entry
	for _, reply := range owners.QueryServers(ctx, k.Query()) {
		at := sent
		if reply.Gone { // use the latest possible time, so that a deletion wins when in doubt
			at = time.Now()
		}
		entries = append(entries, record.FromPeer(k, reply, at))
	}
	return entries
}

// extendForUpstream extends the client's progress timeout to the upstream's timeout until done is called. Use it around
// operations that do not report progress, such as shared requests and calls to nodes that may query the upstream.
func (n *resolver) extendForUpstream(ctx context.Context, repo oci.Repository) (done func()) {
	timeout := n.upstreams.config(repo).Client.Timeout
	if !n.ring.isOpen() {
		timeout += timing.JoinWait
	}
	return extendTimeout(ctx, timeout)
}
