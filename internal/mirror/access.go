package mirror

import (
	"context"
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// An accessControl authorizes client access to upstream content (P6). It queries the upstream through a resolver. See
// permissions.go for how client credentials are checked.
type accessControl struct {
	names     *resolver
	upstreams *Upstreams

	permissions *auth.Permissions
	secret      *auth.Secret                     // derives the keys for permissions
	onlyPublic  *lru.Cache[oci.Repository, bool] // true if clients have pulled only public content

	// These caches are used by lookUpOpen.
	denied     *lru.Cache[oci.Repository, error]    // last rejection of an anonymous request
	servedOpen *lru.Cache[oci.Repository, struct{}] // public or shared content has been served
}

func newAccessControl(names *resolver) *accessControl {
	return &accessControl{
		names: names, upstreams: names.upstreams, permissions: auth.NewPermissions(maxPermissions),
		secret: auth.NewSecret(), onlyPublic: lru.New[oci.Repository, bool](maxRepositories, 0),
		denied:     lru.New[oci.Repository, error](maxRepositories, rejectionTTL),
		servedOpen: lru.New[oci.Repository, struct{}](maxRepositories, 0),
	}
}

// authorized returns the entry for k if the caller in ctx may read it. If Allow has already checked k, authorized
// reuses that entry, because the tag could have moved to private content since the check.
func (a *accessControl) authorized(ctx context.Context, k cacheKey) (entry, error) {
	if request := requestOf(ctx); request.allowed == k {
		return request.entry, nil
	}
	return a.authorize(ctx, auth.CallerOf(ctx), k)
}

// authorize returns the entry for k if the caller may read it, and otherwise the error to send to the client. All
// access decisions for upstream content are made here (P6). Access is allowed if the content is public or shared, the
// upstream accepts the caller's credentials, or the caller has a p2pengine grant.
func (a *accessControl) authorize(ctx context.Context, caller auth.Caller, k cacheKey) (e entry, err error) {
	start := time.Now()
	defer func() {
		if err == nil {
			a.recordPull(k.repo, e)
		} else if k.isRepoLink() {
			padRejection(ctx, start, err)
		}
	}()

	if e, ok := a.names.cached(k, withoutCredentials); ok {
		return e, nil
	}
	if caller.Granted {
		return a.names.lookUp(ctx, k, withCredentials)
	}
	if !a.hasPermission(caller, k.repo) { // a cached permission implies a private repository
		e, err = a.lookUpOpen(ctx, k)
		if k.kind == tracker.ResolveTag && credentialMayHelp(e.staleCause) && hasUpstreamCredentials(caller) {
			return a.refreshWithCredentials(ctx, caller, k, e)
		}
		if isOutage(err) && a.hasPulledPrivate(k.repo) { // clients send credentials only after a 401
			err = oci.ErrUnauthorized
		}
		isWithdrawn := k.kind == tracker.ListReferrers && errors.Is(err, oci.ErrInconclusive)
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
		return entry{}, a.unauthorized(ctx, caller, k.repo)
	}
	return e, err
}

// lookUpOpen looks up k without credentials.
//
// Some engines request every layer from the mirror even after access to the repository was denied. lookUpOpen therefore
// caches the denial and rejects requests for unknown layers without contacting the upstream.
//
// The cached denial is ignored if this node has served public or shared content from the repository, because an engine
// that received its manifest here might not fall back to the upstream. Only the client's node has this information, so
// the check cannot run on a server.
func (a *accessControl) lookUpOpen(ctx context.Context, k cacheKey) (entry, error) {
	rejectErr, wasDenied := a.denied.Get(k.repo)
	_, servedOpen := a.servedOpen.Get(k.repo)
	if k.kind == tracker.StatBlob && wasDenied && !servedOpen {
		if _, isKnown := a.names.latest(ctx, k, withoutCredentials); !isKnown {
			return entry{}, rejectErr
		}
	}
	e, err := a.names.lookUp(ctx, k, withoutCredentials)
	if isRepositoryDenial(k, err) && !errors.Is(err, oci.ErrInconclusive) {
		a.denied.Set(k.repo, err)
	}
	return e, err
}

// refreshWithCredentials uses the caller's credentials to resolve a tag that could not be refreshed anonymously.
func (a *accessControl) refreshWithCredentials(
	ctx context.Context, caller auth.Caller, k cacheKey, stale entry,
) (entry, error) {
	resolved, err := a.logIn(ctx, caller, k, nil)
	if isOutage(err) || isDenial(err) {
		return stale, nil
	}
	if err != nil {
		a.names.recordRejection(k, withCredentials, err)
		return entry{}, err
	}
	return a.lookUpPrivate(ctx, k, resolved)
}

// logIn checks that the upstream accepts the caller's credentials for k, and saves them for later requests to the
// repository. rejectErr is the error from the anonymous request. logIn returns the digest that the upstream reported
// during the check, or a zero digest if the permission was cached.
func (a *accessControl) logIn(
	ctx context.Context, caller auth.Caller, k cacheKey, rejectErr error,
) (resolved oci.Digest, err error) {
	if !hasUpstreamCredentials(caller) {
		return resolved, a.deny(ctx, caller, k, rejectErr)
	}
	if resolved, err = a.checkPermission(ctx, caller, k); err == nil {
		a.upstreams.credentials.add(k.repo, upstream.Secret(caller.Authorization))
	}
	return resolved, err
}

// hasUpstreamCredentials reports whether the caller has sent a credential that is meant for an upstream.
func hasUpstreamCredentials(caller auth.Caller) bool {
	return caller.Authorization != "" && !caller.UsesFarmName
}

// lookUpPrivate looks up k with credentials. For a tag, the digest returned by logIn overrides the cached digest.
func (a *accessControl) lookUpPrivate(ctx context.Context, k cacheKey, resolved oci.Digest) (entry, error) {
	if k.kind != tracker.ResolveTag || resolved.IsZero() {
		return a.names.lookUp(ctx, k, withCredentials)
	}
	e, err := a.names.lookUp(ctx, k, withCredentials) // so that servers cache the tag too
	if err == nil && e.Digest != resolved {
		a.names.cache.set(k, goneEntry(tagMoved, time.Now()))
		return a.names.lookUp(ctx, digestKey(k.repo, resolved), withCredentials)
	}
	return e, err
}

// isAnonymous reports whether the caller in ctx has neither a grant nor a cached permission for repo.
func (a *accessControl) isAnonymous(ctx context.Context, repo oci.Repository) bool {
	caller := auth.CallerOf(ctx)
	return !caller.Granted && !a.hasPermission(caller, repo)
}

// deny returns the error for a client without upstream credentials. cause is the error from the anonymous request.
func (a *accessControl) deny(ctx context.Context, caller auth.Caller, k cacheKey, cause error) error {
	forbiddenLayer := errors.Is(cause, oci.ErrDenied) && a.names.served.isListedInOpenManifest(k.repo, k.ref.Digest)
	switch {
	case isMissing(cause):
		return oci.ErrNotFound
	case isRateLimited(cause), forbiddenLayer:
		return cause
	case caller.UsesFarmName: // credentials for the farm must not be sent to an upstream
		return &auth.DeniedError{
			Message: "private images from " + k.repo.Upstream + " cannot be pulled through the farm's own host name",
		}
	}
	return a.unauthorized(ctx, caller, k.repo)
}

const rejectionPadding = 100 * time.Millisecond

// padRejection delays a not-found or access-denied response, so that its timing does not reveal whether the farm has
// cached the content. It sleeps until the time since start is a multiple of rejectionPadding.
func padRejection(ctx context.Context, start time.Time, err error) {
	if !oci.IsRejection(err) {
		return
	}
	select {
	case <-time.After(rejectionPadding - time.Since(start)%rejectionPadding):
	case <-ctx.Done():
	}
}

// recordPull records that a client was allowed to read e from repo.
func (a *accessControl) recordPull(repo oci.Repository, e entry) {
	if a.upstreams.isOpen(repo, e) {
		a.servedOpen.Set(repo, struct{}{})
	}
	if e.Private {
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
