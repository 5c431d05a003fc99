package mirror

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// maxPermissions limits the number of cached authorizations. The same limit applies separately to denials.
	maxPermissions = 50_000
	// denialTTL is the maximum time that a denial is cached. It is short so that new permissions take effect quickly.
	denialTTL = 15 * time.Second
)

var errPasswordWithoutEgress = oci.FarmError(
	"this host cannot verify a password because it has no upstream access (egress: no); it " +
		"can serve a private repository only if that repository is configured as shared")

// hasPermission reports whether the upstream accepted the caller's credential for repo at the last check.
func (a *accessControl) hasPermission(caller auth.Caller, repo oci.Repository) bool {
	if !hasUpstreamCredentials(caller) {
		return false
	}
	last, _, _ := a.permissions.Get(a.secret.KeyOf(caller.Authorization), repo)
	return last == auth.Granted
}

// checkPermission returns nil if the upstream allows the caller's credentials to read k. Otherwise it returns the error
// to send to the client. If the check resolves a manifest, it also returns the digest.
//
// While the upstream is unavailable, a permission covers all of the repository's tags and manifests, and remains valid
// for Upstream.AuthStaleTTL after it expires.
func (a *accessControl) checkPermission(
	ctx context.Context, caller auth.Caller, k cacheKey,
) (resolved oci.Digest, _ error) {
	key := a.secret.KeyOf(caller.Authorization)
	permission, fresh, _ := a.permissions.Get(key, k.Repo)
	if !fresh || (permission == auth.Granted && !a.isReadable(key, k)) {
		defer a.names.extendForUpstream(ctx, k.Repo)()

		waiting := ctx
		if permission == auth.Granted {
			var cancel context.CancelFunc
			waiting, cancel = context.WithTimeoutCause(ctx, timing.StaleWait, errSlow)
			defer cancel()
		}

		now, err := share(waiting, a.names.requests, "permission "+string(key[:])+k.String(),
			func(ctx context.Context) (credentialCheck, error) {
				return a.requestPermission(ctx, key, caller.Authorization, k)
			})
		switch {
		case err == nil:
			permission = now.permission
			resolved = now.digest
		case permission == auth.Granted && allowsStalePermission(caller.Authorization, err):
			a.names.metrics.stalePermissions.Inc()
		default:
			return resolved, err
		}
	}

	if permission == auth.Unauthorized {
		return resolved, a.unauthorized(ctx, caller, k.Repo)
	}
	return resolved, permission.Err()
}

// allowsStalePermission reports whether an expired permission may be used after revalidation fails with err. It returns
// false if a token was rate limited, because a client could trigger a 429 deliberately to keep using an expired token.
func allowsStalePermission(credential auth.Credential, err error) bool {
	if _, isToken := credential.Bearer(); isToken && isRateLimited(err) {
		return false
	}
	return isOutage(err)
}

// A credentialCheck is the upstream's response to a client's credential.
type credentialCheck struct {
	permission auth.Permission
	digest     oci.Digest // digest of the requested manifest, or zero
}

// requestPermission asks the upstream whether a credential may read k. A rejection is cached only if it applies to the
// whole repository.
func (a *accessControl) requestPermission(
	ctx context.Context, key auth.Key, credential auth.Credential, k cacheKey,
) (credentialCheck, error) {
	result, err := a.sendProbe(ctx, credential, k)
	if isForbidden(k, err) && !a.names.isInconclusive(ctx, k, err) {
		a.names.recordRejection(k, withCredentials, err)
		a.permissions.Forget(key, k.Repo) // otherwise a server's copy of k could be served during an outage
	}

	permission, err := permissionFrom(err)
	if err != nil {
		return credentialCheck{}, err
	}

	cfg := a.upstreams.config(k.Repo)
	last, isFresh, _ := a.permissions.Get(key, k.Repo)
	switch {
	case permission == auth.Granted && result.Private:
		a.markReadable(key, k.Repo, k.Ref)
		a.permissions.Grant(key, k.Repo, cfg.AuthTTL, cfg.AuthStaleTTL)
	case permission == auth.Granted: // the grant applies only to k, so do not cache it
	case last == auth.Granted && isFresh: // the rejection applies only to k, and must not interrupt other pulls
	case permission == auth.NotFound, k.IsList(): // the rejection may apply only to k
		a.permissions.Forget(key, k.Repo)
	default:
		a.permissions.Deny(key, k.Repo, permission, min(denialTTL, cfg.AuthTTL, cfg.TagTTL))
	}

	return credentialCheck{permission, result.Digest}, nil
}

// sendProbe runs probeCredential with a client's credential. A node without egress delegates the probe to a server. It
// sends the server a pull token scoped to the repository, so that the client's password never leaves this node.
func (a *accessControl) sendProbe(
	ctx context.Context, credential auth.Credential, k cacheKey,
) (tracker.Response, error) {
	client, err := a.upstreams.client(k.Repo)
	if err != nil {
		return tracker.Response{}, err
	}

	client = client.As(upstream.ClientIdentity(upstream.Secret(credential)))
	if a.names.hasEgress {
		return probeCredential(ctx, client, k)
	}

	token, _, err := client.PullToken(ctx, k.Repo.Path)
	switch {
	case err == nil:
	case !errors.Is(err, upstream.ErrNoPullToken):
		return tracker.Response{}, err
	case strings.HasPrefix(string(credential), "Bearer "): // the token has expired or may be too broadly scoped
		return tracker.Response{}, oci.ErrUnauthorized
	default:
		return tracker.Response{}, errPasswordWithoutEgress
	}

	if err := a.names.ring.await(ctx); err != nil {
		return tracker.Response{}, err
	}

	q := k.Query()
	q.Token = string(token)
	q.CheckToken = true
	q.HedgeDelay = client.HedgeDelay()
	return a.names.owners.QueryOwner(ctx, k.OwnerKey(), q,
		func(ctx context.Context, _ search.Attempt) (tracker.Response, error) {
			return probeCredential(ctx, client, k)
		})
}

// probeCredential returns the upstream's error if c cannot read k. It sets Private in the result if the probe confirms
// that c may pull from the whole repository. Reading a public blob or a list does not confirm this, because upstreams
// may allow either without pull permission.
func probeCredential(ctx context.Context, c *upstream.Client, k cacheKey) (tracker.Response, error) {
	d, err := probe(ctx, c, k)
	if err != nil {
		return tracker.Response{}, err
	}
	if k.Kind == tracker.StatBlob {
		_, err := probe(ctx, c.As(upstream.Anonymous()), k)
		return tracker.Response{Private: oci.IsRejection(err)}, nil
	}
	return tracker.Response{Digest: d, Private: !k.IsList()}, nil
}

// probe checks whether c may read k. If k is a tag or manifest, it also returns the digest. It uses only requests that
// do not count against upstream pull limits.
func probe(ctx context.Context, c *upstream.Client, k cacheKey) (_ oci.Digest, err error) {
	var manifest record.Content
	switch k.Kind {
	case tracker.StatBlob:
		_, err = c.StatBlob(ctx, k.Repo.Path, k.Ref.Digest)
	case tracker.ListTags:
		_, _, err = c.Tags(ctx, k.Repo.Path, 1, "")
	case tracker.ListReferrers:
		_, _, err = c.Referrers(ctx, k.Repo.Path, k.Ref.Digest, k.Last)
	default:
		manifest, err = headManifest(ctx, c, k)
	}
	return manifest.Digest, err
}

// permissionFrom converts the result of a probe into a permission. An error unrelated to permissions is returned
// unchanged.
func permissionFrom(err error) (auth.Permission, error) {
	switch {
	case err == nil:
		return auth.Granted, nil
	case errors.Is(err, oci.ErrUnauthorized):
		return auth.Unauthorized, nil
	case errors.Is(err, oci.ErrDenied):
		return auth.Denied, nil
	case isMissing(err):
		return auth.NotFound, nil
	}
	return 0, err
}

// unauthorized returns an *auth.UnauthorizedError that contains the upstream's WWW-Authenticate challenge. It pings the
// upstream if the challenge is not cached.
//
// If the client sent a token, the challenge reports insufficient_scope (RFC 6750, section 3.1) so that the client does
// not keep retrying with that token.
func (a *accessControl) unauthorized(ctx context.Context, caller auth.Caller, repo oci.Repository) error {
	client, err := a.upstreams.client(repo)
	if err != nil {
		return err
	}

	challenge := client.Challenge(repo.Path)
	if challenge == "" {
		_, _ = share(ctx, a.names.requests, "ping "+repo.Upstream, func(ctx context.Context) (struct{}, error) {
			return struct{}{}, client.Ping(ctx)
		})
		challenge = client.Challenge(repo.Path)
	}

	if caller.Authorization == "" && a.names.hasEgress { // the client is likely to return with credentials to check
		client.Preconnect(ctx)
	}

	if strings.HasPrefix(challenge, "Bearer ") && strings.HasPrefix(string(caller.Authorization), "Bearer ") {
		challenge += `,error="insufficient_scope"`
	}
	return &auth.UnauthorizedError{Challenge: challenge}
}
