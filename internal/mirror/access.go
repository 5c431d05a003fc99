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

// An accessControl decides which client may read what of an upstream (P6). It gets the upstream's answers from a
// resolver, and permissions.go checks a client's own credential.
type accessControl struct {
	names     *resolver
	upstreams *Upstreams

	permissions *auth.Permissions
	secret      *auth.Secret                     // makes the keys of permissions
	onlyPublic  *lru.Cache[oci.Repository, bool] // whether all that clients have pulled from it was public

	// See lookUpOpen.
	refused    *lru.Cache[oci.Repository, error]    // the last anonymous refusal
	servedOpen *lru.Cache[oci.Repository, struct{}] // a client has got public or shared content from it
}

func newAccessControl(names *resolver) *accessControl {
	return &accessControl{
		names: names, upstreams: names.upstreams, permissions: auth.NewPermissions(maxPermissions),
		secret: auth.NewSecret(), onlyPublic: lru.New[oci.Repository, bool](maxRepositories, 0),
		refused:    lru.New[oci.Repository, error](maxRepositories, refusalMemory),
		servedOpen: lru.New[oci.Repository, struct{}](maxRepositories, 0),
	}
}

// authorized returns the entry for k if the client of ctx may read it. It reuses the result of Allow, because a second
// lookup could find that a tag has moved to private content.
func (a *accessControl) authorized(ctx context.Context, k cacheKey) (entry, error) {
	if request := requestOf(ctx); request.allowed == k {
		return request.entry, nil
	}
	return a.authorize(ctx, auth.CallerOf(ctx), k)
}

// authorize is the only function that decides access to the content of upstreams (P6). It returns the entry for k if
// everybody may read it, if the upstream accepts the caller's own credential, or if the caller has p2pengine's grant.
// Otherwise it returns the error for the client.
func (a *accessControl) authorize(ctx context.Context, caller auth.Caller, k cacheKey) (e entry, err error) {
	start := time.Now()
	defer func() {
		if err == nil {
			a.notePulled(k.repo, e)
		} else if k.isRepoLink() {
			padRefusal(ctx, start, err)
		}
	}()

	if e, ok := a.names.cached(k, withoutCredentials); ok {
		return e, nil
	}
	if caller.Granted {
		return a.names.lookUp(ctx, k, withCredentials)
	}
	if !a.hasPermission(caller, k.repo) { // with one, the repository is known to be private
		e, err = a.lookUpOpen(ctx, k)
		if k.kind == tracker.ResolveTag && credentialMayHelp(e.staleCause) && hasUpstreamLogin(caller) {
			return a.refreshWithLogin(ctx, caller, k, e)
		}
		if isOutage(err) && a.hasPulledPrivate(k.repo) { // a client sends its credential only after a refusal
			err = oci.ErrUnauthorized
		}
		isWithdrawn := k.kind == tracker.ListReferrers && errors.Is(err, oci.ErrInconclusive)
		if !credentialMayHelp(err) || isWithdrawn {
			return e, err
		}
	}
	heard, err := a.logIn(ctx, caller, k, err)
	if err != nil {
		return entry{}, err
	}
	e, err = a.lookUpPrivate(ctx, k, heard)
	if errors.Is(err, oci.ErrUnauthorized) { // the client's token has expired since the check
		return entry{}, a.unauthorized(ctx, caller, k.repo)
	}
	return e, err
}

// lookUpOpen is lookUp without credentials. After a refusal it spares the upstream the requests for layers,
// because some engines still try the mirror for each of them.
//
// That never applies to a repository of which this host has served open content, because an engine that has got a
// manifest here may not fall back. Only the client's node knows that, so servers cannot do this.
func (a *accessControl) lookUpOpen(ctx context.Context, k cacheKey) (entry, error) {
	refusal, wasRefused := a.refused.Get(k.repo)
	_, servedOpen := a.servedOpen.Get(k.repo)
	if k.kind == tracker.StatBlob && wasRefused && !servedOpen {
		if _, isKnown := a.names.latest(ctx, k, withoutCredentials); !isKnown {
			return entry{}, refusal
		}
	}
	e, err := a.names.lookUp(ctx, k, withoutCredentials)
	if refusesRepository(k, err) && !errors.Is(err, oci.ErrInconclusive) {
		a.refused.Set(k.repo, err)
	}
	return e, err
}

// refreshWithLogin returns what the caller's login gets for a tag that is stale for anonymous clients.
func (a *accessControl) refreshWithLogin(
	ctx context.Context, caller auth.Caller, k cacheKey, stale entry,
) (entry, error) {
	heard, err := a.logIn(ctx, caller, k, nil)
	if isOutage(err) || isRefused(err) {
		return stale, nil
	}
	if err != nil {
		a.names.noteRefusal(k, withCredentials, err)
		return entry{}, err
	}
	return a.lookUpPrivate(ctx, k, heard)
}

// logIn returns nil if the upstream lets the caller's own credential read k, which this node then uses for the
// repository. refusal is the error of the anonymous request. heard is the digest that the upstream has named during the
// check, or zero if the permission was cached.
func (a *accessControl) logIn(
	ctx context.Context, caller auth.Caller, k cacheKey, refusal error,
) (heard oci.Digest, err error) {
	if !hasUpstreamLogin(caller) {
		return heard, a.refuse(ctx, caller, k, refusal)
	}
	if heard, err = a.checkPermission(ctx, caller, k); err == nil {
		a.upstreams.credentials.add(k.repo, upstream.Secret(caller.Authorization))
	}
	return heard, err
}

// hasUpstreamLogin reports whether the caller has sent a credential that is meant for an upstream.
func hasUpstreamLogin(caller auth.Caller) bool {
	return caller.Authorization != "" && !caller.OwnName
}

// lookUpPrivate is lookUp with credentials. For a tag, it prefers the digest that logIn has just heard to any cached
// one.
func (a *accessControl) lookUpPrivate(ctx context.Context, k cacheKey, heard oci.Digest) (entry, error) {
	if k.kind != tracker.ResolveTag || heard.IsZero() {
		return a.names.lookUp(ctx, k, withCredentials)
	}
	e, err := a.names.lookUp(ctx, k, withCredentials) // servers must learn the tag
	if err == nil && e.Digest != heard {
		a.names.cache.set(k, goneEntry(tagMoved, time.Now()))
		return a.names.lookUp(ctx, digestKey(k.repo, heard), withCredentials)
	}
	return e, err
}

// isAnonymous reports whether the client of ctx has shown no right to read more of repo than everybody may.
func (a *accessControl) isAnonymous(ctx context.Context, repo oci.Repository) bool {
	caller := auth.CallerOf(ctx)
	return !caller.Granted && !a.hasPermission(caller, repo)
}

// refuse returns the error for a client that has no credential for the upstream. cause is the error of the anonymous
// request.
func (a *accessControl) refuse(ctx context.Context, caller auth.Caller, k cacheKey, cause error) error {
	forbiddenLayer := errors.Is(cause, oci.ErrDenied) && a.names.served.isNamedByOpenManifest(k.repo, k.ref.Digest)
	switch {
	case isMissing(cause):
		return oci.ErrNotFound
	case isRateLimited(cause), forbiddenLayer:
		return cause
	case caller.OwnName: // this client's credential is meant for the farm itself, and must not reach an upstream
		return &auth.DeniedError{
			Message: "private images from " + k.repo.Upstream + " cannot be pulled through the farm's own host name",
		}
	}
	return a.unauthorized(ctx, caller, k.repo)
}

// refusalStep is the unit that the duration of refusals is rounded up to.
const refusalStep = 100 * time.Millisecond

// padRefusal sleeps until the time since start is a multiple of refusalStep, if err says that content is missing or
// refused. That keeps the response time from revealing whether the farm has cached the content.
func padRefusal(ctx context.Context, start time.Time, err error) {
	if !oci.IsRejection(err) {
		return
	}
	select {
	case <-time.After(refusalStep - time.Since(start)%refusalStep):
	case <-ctx.Done():
	}
}

// notePulled records that a client was allowed to read e from repo.
func (a *accessControl) notePulled(repo oci.Repository, e entry) {
	if a.upstreams.isOpen(repo, e) {
		a.servedOpen.Set(repo, struct{}{})
	}
	if e.Private {
		a.onlyPublic.Set(repo, false)
	} else {
		a.onlyPublic.SetIfAbsent(repo, true)
	}
}

// hasPulledPrivate reports whether a client of this host has needed its login for repo.
func (a *accessControl) hasPulledPrivate(repo oci.Repository) bool {
	onlyPublic, hasPulled := a.onlyPublic.Get(repo)
	return hasPulled && !onlyPublic && !a.upstreams.isShared(repo)
}
