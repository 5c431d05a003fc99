package mirror

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// maxPermissions bounds the clients' credentials that are cached as accepted. Refused ones have the same limit separately.
	maxPermissions = 50_000
	// refusedFor is how long a refusal is remembered. It is short, so that a new permission is soon noticed.
	refusedFor = 15 * time.Second
)

// allowCredential returns nil when the upstream lets the client's own credential read a repository that is not public. It then keeps
// the credential in memory to fetch content with it, and records a private read unless the target is a list. v is the repository's
// visibility.
//
// A client that uses the farm's own host name always gets an *access.DeniedError. A client without a credential gets oci.ErrNotFound
// for a hidden repository, and otherwise an *access.UnauthorizedError. A refusal of the upstream is an *access.UnauthorizedError,
// oci.ErrDenied or oci.ErrNotFound. allowCredential fails with oci.ErrUnavailable when the upstream does not answer and its last
// answer is too old.
func (m *Mirror) allowCredential(ctx context.Context, r access.Request, v visibility) error {
	switch credential := r.Caller.Authorization; {
	case r.Caller.OwnName:
		// This client's credential is meant for the farm itself, and must not be sent to an upstream.
		return &access.DeniedError{Message: "private images of " + r.Repository.Upstream + " are not served under the farm's own name"}
	case credential == "" && v.Kind == tracker.Hidden:
		return oci.ErrNotFound
	case credential == "":
		return m.unauthorized(ctx, r)
	}
	permission, err := m.permissionOf(ctx, r, v)
	switch {
	case err != nil:
		return err
	case permission == access.Granted:
		if !isList(r.Target) {
			m.upstreams.visibilities.addPrivateRead(r.Repository)
		}
		m.upstreams.credentials.add(r.Repository, upstream.Secret(r.Caller.Authorization))
		return nil
	case permission == access.Unauthorized:
		return m.unauthorized(ctx, r)
	}
	return permission.Err()
}

// permissionOf returns the upstream's answer to the question whether the caller's credential may read the repository. It uses
// the cached answer while that is fresh and all nodes that have passed it on are trusted. Otherwise it asks the upstream. While
// the upstream does not answer, an older "granted" still counts; without one, permissionOf fails with the upstream's error.
//
// v is the visibility of the repository. If the upstream has hidden it from anonymous clients, a new "granted" proves that it
// exists. permissionOf caches that.
func (m *Mirror) permissionOf(ctx context.Context, r access.Request, v visibility) (access.Permission, error) {
	key := m.secret.KeyOf(r.Caller.Authorization)
	if via, ok := m.vouchers.Get(credentialUse{key, r.Repository}); ok && !m.upstreams.trusted.all(via) {
		m.permissions.Forget(key, r.Repository)
	}
	last, fresh, known := m.permissions.Get(key, r.Repository)
	if fresh {
		return last, nil
	}
	permission, err := m.askPermission(ctx, key, r)
	switch {
	case err == nil && permission == access.Granted && v.Kind == tracker.Hidden:
		m.upstreams.visibilities.set(r.Repository, visibility{Kind: tracker.Hidden, At: time.Now()})
	case known && last == access.Granted && isUnreachable(err):
		m.metrics.stalePermissions.Inc()
		return last, nil
	}
	return permission, err
}

// A credentialUse is a client's credential together with a repository that it wants to read.
type credentialUse struct {
	credential access.Key
	repo       oci.Repository
}

// askPermission asks the upstream whether the client's credential may read the target, and caches the answer under key. The
// answer NotFound only deletes the cached one. A refusal is a result, not an error. Concurrent requests with the same
// credential and target share one question. askPermission fails when the upstream gives no answer.
//
// An answer about a list is neither cached nor shared. The refusal of a list deletes the cached answer. The permission for a blob
// that anonymous clients may get is not cached either.
func (m *Mirror) askPermission(ctx context.Context, key access.Key, r access.Request) (access.Permission, error) {
	if isList(r.Target) { // upstreams may let a user list who may not pull
		_, err := m.checkCredential(ctx, r)
		permission, err := permissionFrom(err)
		if err == nil && permission != access.Granted {
			m.permissions.Forget(key, r.Repository)
		}
		return permission, err
	}
	a, err := share(ctx, &m.requests, "permission "+string(key[:])+visibilityKey(r.Repository, r.Target), func(ctx context.Context) (tracker.Answer, error) {
		return m.checkCredential(ctx, r)
	})
	permission, err := permissionFrom(err)
	if err != nil || a.Visibility == tracker.Public {
		return permission, err
	}
	if len(a.Via) > 0 {
		m.vouchers.Set(credentialUse{key, r.Repository}, a.Via)
	} else {
		m.vouchers.Remove(credentialUse{key, r.Repository})
	}
	cfg := m.cfg.Upstreams[r.Repository.Upstream]
	switch permission {
	case access.Granted:
		m.permissions.Grant(key, r.Repository, cfg.AuthTTL, cfg.AuthStale)
	case access.NotFound: // the answer may be about this target only
		m.permissions.Forget(key, r.Repository)
	default:
		m.permissions.Refuse(key, r.Repository, permission, min(refusedFor, cfg.AuthTTL))
	}
	return permission, nil
}

// checkCredential returns no error when the upstream lets the client's credential read the target, and otherwise the
// upstream's error. The answer is that of probeCredential, with the nodes that have passed it on.
//
// A node without internet access sends the question to the owner of the target, with a token for pulls from this repository.
// If it cannot get such a token, it tries the upstream itself.
func (m *Mirror) checkCredential(ctx context.Context, r access.Request) (tracker.Answer, error) {
	client, err := m.upstreams.client(r.Repository)
	if err != nil {
		return tracker.Answer{}, err
	}
	client = client.As(upstream.ClientIdentity(upstream.Secret(r.Caller.Authorization)))
	if !m.hasEgress() {
		if token, _, err := client.PullToken(ctx, r.Repository.Path); err == nil {
			q := questionAbout(tracker.CheckAccess, r.Repository, r.Target)
			q.Token = string(token)
			return m.askOwner(ctx, q, func(ctx context.Context) (tracker.Answer, error) { return m.answerAccess(ctx, q) })
		}
	}
	return probeCredential(ctx, client, r.Repository, r.Target)
}

// probeCredential returns the upstream's error unless the credential of c may read the target. For a blob it also asks without a
// credential. Unless that gets a refusal or "not found", the answer's Visibility is Public: the blob proves nothing about the
// credential.
func probeCredential(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) (tracker.Answer, error) {
	if err := probe(ctx, c, repo, target); err != nil || target.Blob.IsZero() {
		return tracker.Answer{}, err
	}
	if err := probe(ctx, c.As(upstream.Anonymous()), repo, target); isRefused(err) || isMissing(err) {
		return tracker.Answer{}, nil
	}
	return tracker.Answer{Visibility: tracker.Public}, nil
}

// answerAccess answers a CheckAccess question with the result of probeCredential for q.Token. It caches nothing. It fails with the
// upstream's error, such as a refusal.
func (m *Mirror) answerAccess(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	client, err := m.upstreams.client(q.Repository)
	if err != nil {
		return tracker.Answer{}, err
	}
	as := client.As(upstream.ClientIdentity(upstream.Secret("Bearer " + q.Token)))
	return probeCredential(ctx, as, q.Repository, targetOf(q))
}

// permissionFrom converts the result of a request with a client's credential into a permission. nil means Granted. The errors
// for 401, 403 and 404 mean Unauthorized, Denied and NotFound. permissionFrom returns any other error unchanged, because it is
// no answer about permissions.
func permissionFrom(err error) (access.Permission, error) {
	switch {
	case err == nil:
		return access.Granted, nil
	case errors.Is(err, oci.ErrUnauthorized):
		return access.Unauthorized, nil
	case errors.Is(err, oci.ErrDenied):
		return access.Denied, nil
	case isMissing(err):
		return access.NotFound, nil
	}
	return 0, err
}

// unauthorized returns the *access.UnauthorizedError for a client that must send a credential. It contains the upstream's
// WWW-Authenticate challenge; if that is not known yet, unauthorized requests it from the upstream.
//
// A client that has sent a token learns from the challenge that the token is not sufficient (RFC 6750, section 3.1). Otherwise
// some clients would send the same token again and again.
func (m *Mirror) unauthorized(ctx context.Context, r access.Request) error {
	client, err := m.upstreams.client(r.Repository)
	if err != nil {
		return err
	}
	challenge := client.Challenge(r.Repository.Path)
	if challenge == "" {
		_, _ = share(ctx, &m.requests, "ping "+r.Repository.Upstream, func(ctx context.Context) (struct{}, error) {
			return struct{}{}, client.Ping(ctx)
		})
		challenge = client.Challenge(r.Repository.Path)
	}
	if challenge != "" && strings.HasPrefix(string(r.Caller.Authorization), "Bearer ") {
		challenge += `,error="insufficient_scope"`
	}
	return &access.UnauthorizedError{Challenge: challenge}
}
