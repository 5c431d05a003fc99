package mirror

import (
	"context"
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// These constants limit the retries of a blob's access check after status 429.
const (
	maxCheckRetries = 3
	checkRetryDelay = 500 * time.Millisecond // unless Retry-After is longer
	// checkRetryWindow is how long after the first attempt a retry may start. The engine is waiting for the response
	// headers during this time.
	checkRetryWindow = 10 * time.Second
	// checkRetryPause is how long a repository's checks are not retried after the retries for one blob have failed.
	checkRetryPause = time.Minute
)

// An accessControl authorizes client access to upstream content (P6). See permissions.go for how it checks client
// credentials.
type accessControl struct {
	names     *resolver
	upstreams *Upstreams

	permissions *auth.Permissions
	secret      *auth.Secret                     // derives the keys for permissions
	readable    *lru.Cache[readKey, struct{}]    // the tags and manifests that each credential may read
	onlyPublic  *lru.Cache[oci.Repository, bool] // true if clients have pulled only public content
	limited     *recent.Set[quota]               // see checkRetryPause

	// These caches are used by lookUpOpen.
	denied     *lru.Cache[oci.Repository, error]    // last rejection of an anonymous request
	servedOpen *lru.Cache[oci.Repository, struct{}] // public or shared content has been served
}

// A quota identifies the requests that share an upstream's rate limit. Anonymous requests are limited separately.
type quota struct {
	repo          oci.Repository
	authenticated bool
}

func newAccessControl(names *resolver) *accessControl {
	return &accessControl{
		names:       names,
		upstreams:   names.upstreams,
		permissions: auth.NewPermissions(maxPermissions),
		secret:      auth.NewSecret(),
		readable:    lru.New[readKey, struct{}](maxPermissions, 0),
		onlyPublic:  lru.New[oci.Repository, bool](maxRepositories, 0),
		limited:     recent.NewSet[quota](checkRetryPause),
		denied:      lru.New[oci.Repository, error](maxRepositories, rejectionTTL),
		servedOpen:  lru.New[oci.Repository, struct{}](maxRepositories, 0),
	}
}

// authorized is like authorize, but reuses the lookup result if Allow has already checked k for this request. A second
// lookup would be unsafe, because the tag may since have moved to private content.
func (a *accessControl) authorized(ctx context.Context, k cacheKey) (entry, error) {
	if request := requestOf(ctx); request.allowed == k {
		return request.entry, nil
	}
	return a.authorize(ctx, auth.CallerOf(ctx), k)
}

// authorize looks up k and returns the result if the caller may read it. If k is a manifest or blob, a rejection is
// delayed by padRejection.
func (a *accessControl) authorize(ctx context.Context, caller auth.Caller, k cacheKey) (entry, error) {
	start := time.Now()
	e, err := a.authorizeUnpadded(ctx, caller, k)
	if k.IsRepoLink() {
		padRejection(ctx, start, err)
	}
	return e, err
}

// authorizeUnpadded is like authorize, but does not delay a rejection.
//
// It retries a blob's check after status 429, because an error for one layer can fail the whole pull. The retries
// happen only if decide has found no cached entry to fall back on. If the limit outlasts them, they are suspended for
// the repository, because waiting again for every layer would delay the engine's fallback to the upstream (P16).
func (a *accessControl) authorizeUnpadded(ctx context.Context, caller auth.Caller, k cacheKey) (entry, error) {
	deadline := time.Now().Add(checkRetryWindow)
	used := quota{k.Repo, hasUpstreamCredentials(caller)}
	mayRetry := k.Kind == tracker.StatBlob && !a.limited.Has(used)

	for retries := 0; ; retries++ {
		skipsAnonymous := caller.Granted || a.hasPermission(caller, k.Repo)
		e, err := a.decide(ctx, caller, k)
		if err == nil {
			a.recordPull(k.Repo, e)
			return e, nil
		}
		if skipsAnonymous && k.Kind == tracker.ResolveTag && oci.IsRejection(err) {
			a.names.recheckOpenTag(ctx, k)
		}

		if !mayRetry {
			return e, err
		}
		if retries < maxCheckRetries && awaitRateLimit(ctx, err, deadline) {
			continue
		}

		if retries > 0 && isRateLimited(err) && ctx.Err() == nil {
			a.limited.Add(used)
		}
		return e, err
	}
}

// awaitRateLimit waits until a check that failed with err may be retried, and reports whether to retry it. It returns
// false immediately if err is not a rate limit, or if the wait would extend beyond the deadline.
func awaitRateLimit(ctx context.Context, err error, deadline time.Time) bool {
	limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
	if !ok {
		return false
	}

	wait := max(checkRetryDelay, limit.RetryAfter)
	if wait > time.Until(deadline) {
		return false
	}

	defer extendTimeout(ctx, checkRetryWindow)()
	return sleep.For(ctx, wait) == nil
}

// decide makes all access decisions for upstream content (P6). It returns the entry for k if the caller may read it:
//
//   - Any client may read content that the farm has recorded as public or shared. lookUpOpen looks it up without client
//     credentials.
//   - A client whose credentials the upstream accepts for the repository may also read its private blobs and lists.
//     The upstream must also accept them for each tag or manifest; see readKey.
//   - A caller with a p2pengine grant needs no credentials of its own, because an operator requested the image.
//
// Only a grant or a successful logIn leads to a lookup withCredentials, which can return private content: directly for
// a grant, and otherwise through lookUpPrivate. Outside decide, manifestOfTag uses such a lookup after the tag was
// authorized, and [Images] uses them for operators. The model in test/randomday/oracle_test.go checks the results.
func (a *accessControl) decide(ctx context.Context, caller auth.Caller, k cacheKey) (e entry, err error) {
	if e, ok := a.names.cached(k, withoutCredentials); ok {
		return e, nil
	}
	if caller.Granted {
		return a.names.lookUp(ctx, k, withCredentials)
	}

	if !a.hasPermission(caller, k.Repo) { // a cached permission implies a private repository
		e, err = a.lookUpOpen(ctx, caller, k)
		if k.Kind == tracker.ResolveTag && credentialMayHelp(e.StaleCause()) && hasUpstreamCredentials(caller) {
			return a.refreshWithCredentials(ctx, caller, k, e)
		}

		if isOutage(err) && a.hasPulledPrivate(k.Repo) { // send a 401 to make the client retry with credentials
			err = oci.ErrUnauthorized
		}
		isWithdrawn := k.Kind == tracker.ListReferrers && errors.Is(err, oci.ErrInconclusive)
		if !credentialMayHelp(err) || isWithdrawn {
			return e, err
		}
	}

	resolved, err := a.logIn(ctx, caller, k, err)
	if err != nil {
		return entry{}, err
	}

	e, err = a.lookUpPrivate(ctx, k, resolved)
	if errors.Is(err, oci.ErrUnauthorized) { // the client's token has expired since the check
		return entry{}, a.unauthorized(ctx, caller, k.Repo)
	}
	return e, err
}

// lookUpOpen looks up k without credentials.
//
// Some engines request every manifest and layer even after access to the repository was denied. lookUpOpen therefore
// caches the denial and rejects requests for unknown digests without contacting the upstream. For manifests, it does so
// only if this host has pulled private content from the repository, because the denial may concern just one tag. The
// caller must also have no credentials, because a public manifest that appears private would grant a permission (P6).
//
// The cached denial is ignored if this node has served public or shared content from the repository. An engine that
// received its manifest from this node might not fall back to the upstream, so rejecting a layer could fail the pull.
// This logic cannot move to the servers, because they do not know what this node has served.
func (a *accessControl) lookUpOpen(ctx context.Context, caller auth.Caller, k cacheKey) (entry, error) {
	rejectErr, wasDenied := a.denied.Get(k.Repo)
	_, servedOpen := a.servedOpen.Get(k.Repo)
	coversManifests := !hasUpstreamCredentials(caller) && a.hasPulledPrivate(k.Repo)
	isCovered := k.Kind == tracker.StatBlob || (k.Kind == tracker.GetManifest && coversManifests)
	if isCovered && wasDenied && !servedOpen {
		if _, isKnown := a.names.latest(ctx, k, withoutCredentials); !isKnown {
			return entry{}, rejectErr
		}
	}

	e, err := a.names.lookUp(ctx, k, withoutCredentials)
	if isRepositoryDenial(k, err) && !errors.Is(err, oci.ErrInconclusive) {
		a.denied.Set(k.Repo, err)
	}
	if isRateLimited(err) || isRateLimited(e.StaleCause()) {
		a.names.served.unconfirmed.Add(k.Repo)
	}
	return e, err
}

// refreshWithCredentials uses the caller's credentials to resolve a tag that could not be refreshed anonymously.
func (a *accessControl) refreshWithCredentials(
	ctx context.Context, caller auth.Caller, k cacheKey, stale entry,
) (entry, error) {
	resolved, err := a.logIn(ctx, caller, k, nil)
	if isOutage(err) || oci.IsDenial(err) {
		return stale, nil
	}
	if err != nil {
		a.names.recordRejection(k, withCredentials, err)
		return entry{}, err
	}

	return a.lookUpPrivate(ctx, k, resolved)
}

// logIn checks that the upstream accepts the caller's credentials for k, and saves the credentials for later requests
// to the repository. It returns the digest that the upstream reported, or a zero digest if the permission was cached.
// rejectErr is the error from the earlier attempt without credentials.
func (a *accessControl) logIn(
	ctx context.Context, caller auth.Caller, k cacheKey, rejectErr error,
) (resolved oci.Digest, err error) {
	if !hasUpstreamCredentials(caller) {
		return resolved, a.deny(ctx, caller, k, rejectErr)
	}
	if resolved, err = a.checkPermission(ctx, caller, k); err == nil {
		a.upstreams.credentials.add(k.Repo, upstream.Secret(caller.Authorization))
	}
	return resolved, err
}

// hasUpstreamCredentials reports whether the caller has sent a credential that is meant for an upstream.
func hasUpstreamCredentials(caller auth.Caller) bool {
	return caller.Authorization != "" && !caller.UsesFarmName
}

// lookUpPrivate looks up k with credentials. If k is a tag, the resolved digest from logIn overrides the cached digest.
func (a *accessControl) lookUpPrivate(ctx context.Context, k cacheKey, resolved oci.Digest) (entry, error) {
	if k.Kind != tracker.ResolveTag || resolved.IsZero() {
		return a.names.lookUp(ctx, k, withCredentials)
	}
	e, err := a.names.lookUp(ctx, k, withCredentials) // look up the tag anyway, so that servers cache it
	if err == nil && e.Digest != resolved {
		a.names.cache.Set(k, record.NewWithdrawn(time.Now()))
		return a.names.lookUp(ctx, record.DigestKey(k.Repo, resolved), withCredentials)
	}
	return e, err
}

// isAnonymous reports whether the caller in ctx has neither a grant nor a cached permission for repo.
func (a *accessControl) isAnonymous(ctx context.Context, repo oci.Repository) bool {
	caller := auth.CallerOf(ctx)
	return !caller.Granted && !a.hasPermission(caller, repo)
}

// deny returns the error for a client without upstream credentials. cause is the error from looking up k anonymously.
func (a *accessControl) deny(ctx context.Context, caller auth.Caller, k cacheKey, cause error) error {
	forbiddenLayer := errors.Is(cause, oci.ErrDenied) && a.names.served.isListedInOpenManifest(k.Repo, k.Ref.Digest)
	switch {
	case isMissing(cause):
		return oci.ErrNotFound
	case isRateLimited(cause), forbiddenLayer:
		return cause
	case caller.UsesFarmName: // credentials for the farm must not be sent to an upstream
		return &auth.DeniedError{
			Message: "private images from " + k.Repo.Upstream + " cannot be pulled through the farm's own host name",
		}
	}
	return a.unauthorized(ctx, caller, k.Repo)
}

const rejectionPadding = 100 * time.Millisecond

// padRejection delays a not-found or access-denied response, so that its timing reveals less about what the farm has
// cached. It rounds the response time up to a multiple of rejectionPadding, which cannot hide larger differences.
func padRejection(ctx context.Context, start time.Time, err error) {
	if !oci.IsRejection(err) {
		return
	}
	select {
	case <-time.After(rejectionPadding - time.Since(start)%rejectionPadding):
	case <-ctx.Done():
	}
}

// recordPull records whether a client has pulled public or private content from repo.
func (a *accessControl) recordPull(repo oci.Repository, e entry) {
	if a.upstreams.isOpen(repo, e) {
		a.servedOpen.Set(repo, struct{}{})
	}
	if e.IsPrivate() {
		a.onlyPublic.Set(repo, false)
	} else {
		a.onlyPublic.SetIfAbsent(repo, true)
	}
}

// hasPulledPrivate reports whether a client of this host has needed credentials to pull from repo.
func (a *accessControl) hasPulledPrivate(repo oci.Repository) bool {
	onlyPublic, hasPulled := a.onlyPublic.Get(repo)
	return hasPulled && !onlyPublic && !a.upstreams.isShared(repo)
}
