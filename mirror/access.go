package mirror

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/pullonce/pullonce/access"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/tracker"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/upstream"
)

const (
	// maxPermissions bounds the clients' credentials that are remembered as accepted, and, apart, those remembered as refused.
	maxPermissions = 50_000
	// refusedFor is how long a refusal is remembered. It is short, so that a new permission is soon noticed.
	refusedFor = 15 * time.Second
)

// Allow returns nil when the client may read the target. That is so when the upstream shows the repository to everybody, when
// the operator shares it with the farm, or when the upstream accepts the client's own credential. Call Allow before anything
// is read.
//
// Otherwise it returns the upstream's refusal: an *access.UnauthorizedError with the upstream's challenge, oci.ErrDenied or
// oci.ErrNotFound. It blocks while it asks the upstream. It fails with oci.ErrUnavailable when the upstream does not answer
// and no earlier answer is cached, and with oci.ErrNameUnknown when the upstream is not configured.
//
// The read that follows uses the data that the upstream has sent for this check, such as the digest of a tag. So the first
// pull of a public repository costs the upstream no extra request.
func (m *Mirror) Allow(ctx context.Context, r access.Request) error {
	if _, err := m.upstreams.client(r.Repository); err != nil {
		return err
	}
	r.Target.Manifest = m.followPin(ctx, r.Repository, r.Target.Manifest)
	start := time.Now()
	v, err := m.visibilityFor(ctx, r.Repository, r.Target)
	err = m.reportFailure(ctx, r.Repository, digestOf(r.Target), err)
	if err == nil && !m.upstreams.isOpen(r.Repository, v) {
		err = m.allowCredential(ctx, r, v)
	}
	if err != nil && !r.Subject.IsZero() {
		// Some upstreams give the list of tags to nobody. For referrers, permission to read their subject is enough.
		r.Target.Manifest.Digest, r.Subject = r.Subject, oci.Digest{}
		if m.Allow(ctx, r) != nil || m.upstreams.visibilities.isPublic(r.Repository) && !m.isKnown(r.Repository, access.Target{}) {
			return err // an old answer covers the subject, but not the referrers that it has now
		}
		return nil
	}
	if hasDigest(r.Target) {
		err = padRefusal(ctx, start, err)
	}
	return err
}

// visibilityFor returns who may read repo. It uses the cached answer if that covers the target. Otherwise it asks the
// node that owns the target, which asks the upstream. When the cached answer is a little too old, it is returned at
// once and renewed in the background. While the upstream does not answer, any cached answer is used; without one,
// or when checkLastVisibility refuses it, visibilityFor fails with the upstream's error.
//
// A repository that was public an hour ago may be private now. So a cached "public" covers only content that this node
// learned about while the repository was public.
func (m *Mirror) visibilityFor(ctx context.Context, repo oci.Repository, target access.Target) (visibility, error) {
	v, fresh, known := m.upstreams.visibilities.getFor(repo, target)
	covered := known && (!v.public() || m.isKnown(repo, target))
	if covered && fresh {
		return v, nil
	}
	ask := func(ctx context.Context) (visibility, error) { return m.askVisibility(ctx, repo, target) }
	if covered && age(v.At) < maxVisibilityAge { // this request does not wait for the new answer
		return v, start(ctx, &m.requests, visibilityKey(repo, target), ask)
	}
	now, err := share(ctx, &m.requests, visibilityKey(repo, target), ask)
	if known && isUnreachable(err) && ctx.Err() == nil {
		return v, m.checkLastVisibility(repo, target, v, err)
	}
	return now, err
}

// visibilityKey returns the key under which concurrent questions about the visibility of a target share one request.
func visibilityKey(repo oci.Repository, target access.Target) string {
	return fmt.Sprintf("visibility %s %s %s %d", repo, target.Manifest, target.Blob, acceptClass(target.Accept))
}

// isKnown reports whether this node can read the target without asking the upstream again, because it got the target's data
// while the repository was public. A tag is known while its digest is fresh. A blob or manifest is known when the repository
// is linked to it, or when a recently served manifest refers to it. A list of tags or referrers is known while the
// repository's visibility is younger than the tag TTL.
func (m *Mirror) isKnown(repo oci.Repository, target access.Target) bool {
	var cached bool
	switch {
	case target.Manifest.Tag != "":
		t, ok := m.tags.get(newTagKey(repo, target.Manifest.Tag, target.Accept))
		cached = ok && t.fresh() && (!t.Expired || m.links.has(repo, t.Descriptor.Digest)) // ExpireTag also sets private digests
	case hasDigest(target):
		d := digestOf(target)
		cached = m.links.has(repo, d) || m.prefetch.isNamed(repo, d)
	}
	// A private read may have cached the target since the caller got the visibility. Its record comes first, so read that last.
	v, _, _ := m.upstreams.visibilities.getFor(repo, target)
	if isList(target) {
		return age(v.At) < m.upstreams.tagTTL(repo)
	}
	return cached && v.public()
}

// isList reports whether the target is a list of tags or referrers. An upstream that refuses one may still let everybody pull, so
// that says nothing about the repository.
func isList(target access.Target) bool {
	return target.Blob.IsZero() && target.Manifest == (oci.Reference{})
}

// hasDigest reports whether the target is a blob, or a manifest by its digest.
func hasDigest(target access.Target) bool { return !digestOf(target).IsZero() }

// digestOf returns the digest of the blob or manifest in target, or the zero digest for a tag or a list.
func digestOf(target access.Target) oci.Digest {
	if !target.Blob.IsZero() {
		return target.Blob
	}
	return target.Manifest.Digest
}

// askVisibility asks the node that owns the target who may read repo, and caches the answer. For a public repository it also
// caches the digest of a tag, and that repo has the target. It does not cache the refusal of a list. It fails with
// oci.ErrUnavailable when neither the owner nor the upstream answers.
//
// When the upstream does not have the target, askVisibility returns Hidden and caches nothing: many registries answer "not
// found" instead of refusing.
func (m *Mirror) askVisibility(ctx context.Context, repo oci.Repository, target access.Target) (visibility, error) {
	q := questionAbout(tracker.GetVisibility, repo, target)
	a, err := m.askOwner(ctx, q, func(ctx context.Context) (tracker.Answer, error) { return m.answerVisibility(ctx, q) })
	if isMissing(err) {
		return visibility{Kind: tracker.Hidden, At: time.Now()}, nil
	}
	if err != nil {
		return visibility{}, err
	}
	v := visibilityIn(a)
	m.upstreams.visibilities.setFor(repo, target, v)
	if !v.public() || a.Digest.IsZero() {
		return v, nil
	}
	if target.Manifest.Tag != "" {
		m.tags.set(newTagKey(repo, target.Manifest.Tag, target.Accept), resolvedIn(a, time.Now()))
	}
	if target.Blob.IsZero() {
		m.links.addManifest(repo, a.Digest, a.Size, a.Via)
	} else {
		m.links.addFrom(repo, a.Digest, a.Size, a.Via)
	}
	return v, nil
}

// answerVisibility answers another node's question who may read a repository, for a tag or digest that this node owns.
// It asks the upstream only when the cached visibility is too old or does not cover the target. The answer of a public
// repository also contains the target's digest, if it is known. It fails with oci.ErrNotFound when the upstream does
// not show the target to anonymous clients: the target may be private or may not exist.
func (m *Mirror) answerVisibility(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	repo, target := q.Repository, targetOf(q)
	cached := func() (visibility, bool) {
		v, fresh, known := m.upstreams.visibilities.getFor(repo, target)
		return v, known && fresh && (!v.public() || m.isKnown(repo, target))
	}
	v, ok := cached()
	if !ok {
		var err error
		v, err = share(ctx, &m.requests, "upstream "+visibilityKey(repo, target), func(ctx context.Context) (visibility, error) {
			if d := target.Manifest.Digest; !d.IsZero() {
				defer m.awaitTurn(ctx, manifestKey(repo, d))() // the check also reads the manifest
			}
			if v, ok := cached(); ok { // another request has ended since the first look
				return v, nil
			}
			return m.askAnonymously(ctx, repo, target, q.Node != "")
		})
		if err != nil {
			return tracker.Answer{}, err
		}
	}
	var a tracker.Answer
	if v.public() && target.Manifest.Tag != "" {
		if t, ok := m.tags.get(newTagKey(repo, target.Manifest.Tag, target.Accept)); ok && t.exists() {
			a = t.answer()
		}
	} else if v.public() && !target.Blob.IsZero() {
		a, _ = m.links.blob(repo, target.Blob)
	} else if v.public() && hasDigest(target) {
		a, _ = m.links.answer(repo, target.Manifest.Digest)
	}
	return v.addTo(a), nil
}

// askAnonymously returns whether repo is public, private or hidden, and caches this visibility. It requests the target from
// the upstream without a credential, and caches the data of a successful answer. It skips the request when a node holds the
// target manifest and recently found repo public. While the upstream does not answer, it returns the last visibility known
// to this node or a trusted one. That then counts as fresh for retryVisibilityAfter. If an ordinary member has chosen the
// target (forMember), it does so only after a rate limit: any other error may be about this target alone.
//
// For a shared repository that is not public, it sets FarmMayRead if the farm's credential can read the target. For a list
// of tags or referrers, it caches only the visibility public, which then counts for lists only.
//
// It fails with oci.ErrNotFound when it cannot tell a missing target from a hidden repository. It fails with
// oci.ErrUnavailable when the upstream does not answer and no visibility is known. It returns other errors of the upstream
// unchanged.
func (m *Mirror) askAnonymously(ctx context.Context, repo oci.Repository, target access.Target, forMember bool) (visibility, error) {
	client, err := m.upstreams.client(repo)
	if err != nil {
		return visibility{}, err
	}
	before, _, known := m.upstreams.visibilities.get(repo)
	if v, ok := m.visibilityAtHolder(ctx, repo, target.Manifest.Digest); ok {
		return v, nil
	}
	now := visibility{Kind: tracker.Public, At: time.Now()}
	err = m.fetchTarget(ctx, client.As(upstream.Anonymous()), repo, target)
	switch {
	case err == nil:
	case isMissing(err):
		now.Kind = tracker.Hidden
	case isRefused(err):
		now.Kind = tracker.Private
	default:
		return m.lastVisibility(ctx, repo, target, err, !forMember || isRateLimited(err))
	}
	if !now.public() && m.upstreams.isShared(repo) && client.HasCredentials(repo.Path) {
		now.FarmMayRead = probe(ctx, client.As(upstream.Farm()), repo, target) == nil
	}
	if now.Kind == tracker.Hidden && !now.FarmMayRead && (!known || before.public()) {
		return visibility{}, err // there may be no such thing
	}
	m.upstreams.visibilities.setFor(repo, target, now)
	return now, nil
}

// fetchTarget requests the target from the upstream through c, an anonymous client, and returns the upstream's error if it
// refuses. It requests the digest of a tag, a manifest, the size of a blob, or the first page of the repository's tags. It
// caches that for the read that follows.
func (m *Mirror) fetchTarget(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) error {
	anonymous := identity{Identity: upstream.Anonymous(), anonymous: true}
	anonymously := func(_ context.Context, _ transfer.Reader, request func(identity, *upstream.Client) error) error {
		return request(anonymous, c)
	}
	switch {
	case target.Manifest.Tag != "":
		key := newTagKey(repo, target.Manifest.Tag, target.Accept)
		_, err := m.fetchTag(ctx, anonymous, c, key)
		if isMissing(err) && m.upstreams.visibilities.isPublic(repo) {
			m.tags.setMissing(key)
		}
		return err
	case !target.Manifest.Digest.IsZero():
		held, found := m.heldManifest(ctx, repo, target.Manifest.Digest)
		a, err := m.getManifest(ctx, localReader(repo), target.Manifest.Digest, held, found, anonymously)
		if err == nil {
			m.storeManifest(repo, a)
		}
		return err
	case !target.Blob.IsZero():
		size, err := c.StatBlob(ctx, repo.Path, target.Blob)
		if err == nil {
			m.links.add(repo, target.Blob, size)
		}
		return err
	}
	_, err := m.fetchPage(ctx, localReader(repo), tagsOf(repo), anonymously)
	return err
}

// probe sends the upstream a small request for the target with the identity of c: a HEAD, or a list of one tag. It
// returns nil if c may read the target, and otherwise the upstream's error. Upstreams do not count these requests
// against their pull limits.
func probe(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) error {
	var err error
	switch {
	case !target.Blob.IsZero():
		_, err = c.StatBlob(ctx, repo.Path, target.Blob)
	case target.Manifest != (oci.Reference{}):
		_, _, err = c.Resolve(ctx, repo.Path, target.Manifest.String(), oci.ManifestTypes())
	default:
		_, _, err = c.Tags(ctx, repo.Path, 1, "")
	}
	return err
}

// lastVisibility returns the last known visibility of repo, for use while the upstream does not answer. cause is the
// error of the failed request. If this node knows no visibility, it asks all trusted nodes; an answer "private" has
// priority over "public". lastVisibility fails with cause when none of them knows one, and when cause is an answer of the
// upstream. It also fails as checkLastVisibility does.
//
// The result is cached. With extend, it counts as fresh for retryVisibilityAfter. For a public repository, lastVisibility also
// caches what trusted nodes know about the target.
func (m *Mirror) lastVisibility(ctx context.Context, repo oci.Repository, target access.Target, cause error, extend bool) (visibility, error) {
	if !isUnreachable(cause) {
		return visibility{}, cause
	}
	v, _, known := m.upstreams.visibilities.getFor(repo, target)
	if !known {
		for _, a := range m.owners.AskMembers(ctx, questionAbout(tracker.GetVisibility, repo, access.Target{})) {
			other := visibilityIn(a)
			if other.Kind == tracker.UnknownVisibility || known && (!v.public() || other.public() && other.At.Before(v.At)) {
				continue
			}
			v, known = other, true
		}
		if !known {
			return m.lastListVisibility(ctx, repo, target, cause)
		}
		m.upstreams.visibilities.set(repo, v)
	}
	if extend {
		m.upstreams.visibilities.retryLater(repo)
	}
	d := digestOf(target)
	if v.public() && target.Manifest.Tag != "" {
		key := newTagKey(repo, target.Manifest.Tag, target.Accept)
		m.learnLastTag(ctx, key, cause)
		if t, _ := m.staleTag(key, cause); !m.isKnown(repo, target) {
			d = t.Descriptor.Digest
		}
	}
	if v.public() && !d.IsZero() {
		m.findLinkElsewhere(ctx, repo, d, cause)
	}
	return v, m.checkLastVisibility(repo, target, v, cause)
}

// lastListVisibility returns that the lists of repo are public, if the target is a list and another trusted node has seen that.
// Otherwise it fails with cause.
func (m *Mirror) lastListVisibility(ctx context.Context, repo oci.Repository, target access.Target, cause error) (visibility, error) {
	if isList(target) {
		if a, _ := newest(m.owners.AskMembers(ctx, tagsOf(repo))); a.Visibility == tracker.Public {
			return visibilityIn(a), nil
		}
	}
	return visibility{}, cause
}

// allowCredential returns nil when the upstream lets the client's own credential read a repository that is not public. It
// then keeps the credential in memory, to fetch content with it. A client that uses the farm's own host name always gets an
// *access.DeniedError. A client without a credential gets oci.ErrNotFound for a hidden repository, and otherwise an
// *access.UnauthorizedError. A refusal of the upstream is an *access.UnauthorizedError, oci.ErrDenied or oci.ErrNotFound.
// allowCredential fails with oci.ErrUnavailable when the upstream does not answer and its last answer is too old.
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
// credential. Unless the upstream refuses that, the answer's Visibility is Public: the blob proves nothing about the credential.
func probeCredential(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) (tracker.Answer, error) {
	if err := probe(ctx, c, repo, target); err != nil || target.Blob.IsZero() {
		return tracker.Answer{}, err
	}
	if err := probe(ctx, c.As(upstream.Anonymous()), repo, target); isRefused(err) || isMissing(err) {
		return tracker.Answer{}, nil
	}
	return tracker.Answer{Visibility: tracker.Public}, nil
}

// answerAccess answers CheckAccess: it asks the upstream for the target with q.Token, and returns the upstream's error.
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

// refusalStep is the unit that the duration of refusals is rounded up to.
const refusalStep = 100 * time.Millisecond

// padRefusal returns err unchanged. If err says that content is missing or refused, padRefusal waits first, until the time
// since start is a multiple of refusalStep or ctx ends. So the duration of a refusal does not reveal whether the farm has the
// content in its cache.
func padRefusal(ctx context.Context, start time.Time, err error) error {
	if !isMissing(err) && !isRefused(err) {
		return err
	}
	wait := time.NewTimer(refusalStep - time.Since(start)%refusalStep)
	defer wait.Stop()
	select {
	case <-wait.C:
	case <-ctx.Done():
	}
	return err
}
