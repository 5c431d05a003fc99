package mirror

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Allow returns nil when the client may read the target. That is so when the upstream shows the repository to everybody, when the
// operator shares it with the farm, or when the upstream accepts the client's own credential. Call Allow before anything is read.
//
// Otherwise it returns the upstream's refusal: an *access.UnauthorizedError with the upstream's challenge, oci.ErrDenied or
// oci.ErrNotFound. It blocks while it asks the upstream. It fails with oci.ErrUnavailable or a rate limit when the upstream does not
// answer and no cached answer covers the target. It fails with oci.ErrNameUnknown when the upstream is not configured.
//
// The read that follows uses the data that the upstream has sent for this check, such as the digest of a tag. So the first pull of a
// public repository costs the upstream no extra request.
func (m *Mirror) Allow(ctx context.Context, r access.Request) error {
	if _, err := m.upstreams.client(r.Repository); err != nil {
		return err
	}
	r.Target.Manifest = m.followPin(ctx, r.Repository, r.Target.Manifest)
	start := time.Now()
	v, err := m.visibilityFor(ctx, r.Repository, r.Target)
	m.claimAnswers(questionAbout(tracker.GetVisibility, r.Repository, r.Target))
	if isRateLimited(err) && !v.public() && r.Caller.Authorization != "" && !r.Caller.OwnName && !m.isPublicElsewhere(ctx, r.Repository) {
		v, err = visibility{Kind: tracker.Private}, nil // a login has its own limit
	}
	err = m.reportFailure(ctx, r.Repository, digestOf(r.Target), err)
	requestOf(ctx).tag = v.tag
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

// isPublicElsewhere reports whether another trusted node has cached the visibility of repo, and all such nodes say "public".
// It asks these nodes, and caches nothing.
func (m *Mirror) isPublicElsewhere(ctx context.Context, repo oci.Repository) bool {
	answers := m.owners.AskMembers(ctx, questionAbout(tracker.GetVisibility, repo, access.Target{}))
	return len(answers) > 0 && !slices.ContainsFunc(answers, func(a tracker.Answer) bool { return a.Visibility != tracker.Public })
}

// visibilityFor returns who may read repo. It uses the cached answer if that covers the target. Otherwise it asks the
// node that owns the target, which asks the upstream. When the cached answer is a little too old, it is returned at
// once and renewed in the background. While the upstream does not answer, any cached answer is used; without one,
// or when checkLastVisibility refuses it, visibilityFor fails with the upstream's error.
//
// A repository that was public an hour ago may be private now. So a cached "public" covers only content that this node
// learned about while the repository was public. The same holds for a cached FarmMayRead of a shared repository.
func (m *Mirror) visibilityFor(ctx context.Context, repo oci.Repository, target access.Target) (visibility, error) {
	v, fresh, known := m.upstreams.visibilities.getFor(repo, target)
	v, covered := m.cover(repo, target, v)
	if covered = covered && known; covered && fresh {
		return v, nil
	}
	ask := func(ctx context.Context) (visibility, error) { return m.askVisibility(ctx, repo, target) }
	if covered && age(v.At) < maxVisibilityAge { // this request does not wait for the new answer
		return v, start(ctx, &m.requests, visibilityKey(repo, target), ask)
	}
	now, err := share(ctx, &m.requests, visibilityKey(repo, target), ask)
	if known && isUnreachable(err) && ctx.Err() == nil {
		return m.checkLastVisibility(repo, target, v, err)
	}
	return now, err
}

// visibilityKey returns the key under which concurrent questions about the visibility of a target share one request.
func visibilityKey(repo oci.Repository, target access.Target) string {
	return fmt.Sprintf("visibility %s %s %s %d", repo, target.Manifest, target.Blob, acceptClass(target.Accept))
}

// isKnown reports whether the target counts as public without a new request, because this node got its data while repo was public. A
// tag is known while its digest is fresh. A blob or manifest is known when repo is linked to it, or when a recently served manifest
// refers to it. A list of tags or referrers is known while the repository's visibility is younger than the tag TTL.
func (m *Mirror) isKnown(repo oci.Repository, target access.Target) bool {
	_, known := m.cover(repo, target, visibility{Kind: tracker.Public})
	return known
}

// cover reports whether v, a cached visibility of repo, may be used for the target. If v opens repo to every client, the target must be
// known (see isKnown), unless it is a list of a shared repository that is not public. cover also returns v. For a known tag it sets
// v.tag, because a second cache lookup could find a private digest.
func (m *Mirror) cover(repo oci.Repository, target access.Target, v visibility) (_ visibility, covered bool) {
	if !v.public() && (!m.upstreams.isOpen(repo, v) || isList(target)) { // list itself checks a page that needed a client's credential
		return v, true
	}
	var t resolvedTag
	var cached bool
	switch {
	case target.Manifest.Tag != "":
		t, cached = m.tags.get(newTagKey(repo, target.Manifest.Tag, target.Accept))
		cached = cached && t.fresh() && (!t.Expired || m.links.has(repo, t.Descriptor.Digest)) // ExpireTag also sets private digests
	case hasDigest(target):
		d := digestOf(target)
		cached = m.links.has(repo, d) || m.prefetch.isNamed(repo, d)
	}
	// A concurrent private read may have cached the target. Such a read is recorded before it caches, so check for the record last.
	now, _, _ := m.upstreams.visibilities.getFor(repo, target)
	if isList(target) {
		return v, age(now.At) < m.upstreams.tagTTL(repo)
	}
	if v.tag = (resolvedTag{}); !cached || now.public() != v.public() || !m.upstreams.isOpen(repo, now) || !now.appliesTo(t.Descriptor.Digest) {
		return v, false
	}
	v.tag = t
	return v, true
}

// isList reports whether the target is a list of tags or referrers. A refused list does not prove that a repository is private:
// some upstreams refuse lists and still let everybody pull.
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

// askVisibility returns who may read repo according to the owner of the target, and caches this answer, except for the refusal of a
// list. For a public or shared repository it also caches the tag's digest or the link that the answer contains. It fails with the
// owner's error. It fails with oci.ErrUnavailable when nobody answers, and when the owner's last known digest of a tag is outdated.
//
// askVisibility asks the upstream itself if the owner's answer opens repo, and this node has a later answer that closes it.
// When the upstream does not have the target, askVisibility returns Hidden and caches no visibility: many registries answer "not found"
// instead of refusing.
func (m *Mirror) askVisibility(ctx context.Context, repo oci.Repository, target access.Target) (visibility, error) {
	q := questionAbout(tracker.GetVisibility, repo, target)
	own := func(ctx context.Context) (tracker.Answer, error) { return m.answerVisibility(ctx, q) }
	a, err := m.askOwner(ctx, q, own)
	last, _, known := m.upstreams.visibilities.get(repo)
	if !known { // this node may have evicted a refusal
		last = visibility{Kind: tracker.Private, At: m.store.EvictedUntil(visibilityRecord)}
	}
	if err == nil && m.upstreams.closes(repo, last, visibilityIn(a)) {
		// The owner has missed the change. The refusal may have been about one target only, so this node asks again if it can.
		if m.hasEgress() {
			a, err = own(ctx)
		} else if a.VisibilityAge > publicFor {
			return last, nil
		}
	}
	if isMissing(err) {
		m.noteMissing(repo, target, true)
		return visibility{Kind: tracker.Hidden, At: time.Now()}, nil
	}
	if err != nil {
		return visibility{}, err
	}
	v, key, t := visibilityIn(a), newTagKey(repo, target.Manifest.Tag, target.Accept), resolvedIn(a, time.Now())
	if key.tag != "" && m.tags.isOutdated(key, t) { // the read would use this node's later digest, which may be private
		return visibility{}, fmt.Errorf("the upstream of %s gives the tag's owner no answer: %w", repo, oci.ErrUnavailable)
	}
	open := m.upstreams.isOpen(repo, v) && !a.Digest.IsZero()
	if open && key.tag != "" {
		v.tag = t
	}
	m.upstreams.visibilities.setFor(repo, target, v)
	if !open {
		return v, nil
	}
	if key.tag != "" {
		m.tags.set(key, t)
	}
	if target.Blob.IsZero() {
		m.links.addManifest(repo, a.Digest, a.Size, a.Via)
	} else {
		m.links.addFrom(repo, a.Digest, a.Size, a.Via)
	}
	return v, nil
}

// answerVisibility returns who may read a repository, for a question about a target that this node owns. It asks the upstream only
// when the cached visibility is too old or does not cover the target. For a public or shared repository, the answer also contains the
// target's digest if that is known. It fails as askAnonymously does, and when ctx ends.
func (m *Mirror) answerVisibility(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	repo, target := q.Repository, targetOf(q)
	cached := func() (visibility, bool) {
		v, fresh, known := m.upstreams.visibilities.getFor(repo, target)
		v, covered := m.cover(repo, target, v)
		return v, known && fresh && covered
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
	if open := m.upstreams.isOpen(repo, v); v.tag.exists() {
		a = v.tag.answer()
	} else if open && !target.Blob.IsZero() {
		a, _ = m.links.blob(repo, target.Blob)
	} else if open && hasDigest(target) {
		a, _ = m.links.answer(repo, target.Manifest.Digest)
	}
	return v.addTo(a), nil
}

// askAnonymously returns whether repo is public, private or hidden, and caches this visibility. It requests the target without a
// credential, and caches the data of a successful answer. It skips the request when a node holds the target manifest and recently
// found repo public. While the upstream does not answer, it returns the result of lastVisibility, which then counts as fresh for
// retryVisibilityAfter. If an ordinary member has chosen the target (forMember), only a rate limit makes it fresh: other errors may be
// about this target alone.
//
// For a shared repository that is not public, it sets FarmMayRead if the farm's credential can read the target. Only a refusal ends a
// recent FarmMayRead. After a rate limit for the anonymous request, it returns an earlier FarmMayRead without renewing it. For a list of
// tags or referrers, it caches only the visibility public, which then counts for lists only.
//
// It fails with oci.ErrNotFound when it cannot tell a missing target from a hidden repository. It fails with the upstream's error when
// the upstream does not answer and no known visibility covers the target. It returns other errors of the upstream unchanged.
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
	now.tag, err = m.fetchTarget(ctx, client.As(upstream.Anonymous()), repo, target)
	shared := m.upstreams.isShared(repo) && client.HasCredentials(repo.Path)
	limited := shared && before.FarmMayRead && isRateLimited(err) && !isList(target)
	switch {
	case err == nil:
	case limited: // the farm's credential has its own limit
		now.Kind = before.Kind
	case isMissing(err):
		now.Kind = tracker.Hidden
	case isRefused(err):
		now.Kind = tracker.Private
	default:
		return m.lastVisibility(ctx, repo, target, err, !forMember || isRateLimited(err))
	}
	if !now.public() && shared {
		tag, err := m.probeAsFarm(ctx, client, repo, target)
		couldRead := limited || before.FarmMayRead && age(before.At) < maxVisibilityAge
		if err != nil && !isRefused(err) && couldRead && !isList(target) { // a missing tag must not close the repository
			return m.lastVisibility(ctx, repo, target, err, !forMember || isRateLimited(err))
		}
		if limited && err == nil { // the target may be public, so it proves nothing about the farm's right to other content
			before.tag = tag
			return before, nil
		}
		now.FarmMayRead, now.tag = err == nil, tag
	}
	if now.Kind == tracker.Hidden && !now.FarmMayRead && (!known || before.public()) {
		return visibility{}, err // there may be no such thing
	}
	m.upstreams.visibilities.setFor(repo, target, now)
	if later, covered := m.cover(repo, target, now); covered && later.tag.exists() { // another request may have overtaken this one
		return later, nil
	}
	return now, nil
}

// fetchTarget requests the target from the upstream through c, an anonymous client, and returns the upstream's error if it
// refuses. It requests the digest of a tag, a manifest, the size of a blob, or the first page of the repository's tags. It
// caches that for the read that follows. For a tag, it also returns the answer.
func (m *Mirror) fetchTarget(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) (resolvedTag, error) {
	anonymous := identity{Identity: upstream.Anonymous(), anonymous: true}
	anonymously := func(_ context.Context, _ transfer.Reader, request func(identity, *upstream.Client) error) error {
		return request(anonymous, c)
	}
	switch {
	case target.Manifest.Tag != "":
		t, err := m.fetchTag(ctx, anonymous, c, newTagKey(repo, target.Manifest.Tag, target.Accept))
		if isMissing(err) {
			m.noteMissing(repo, target, false)
		}
		return t, err
	case !target.Manifest.Digest.IsZero():
		held, found := m.heldManifest(ctx, repo, target.Manifest.Digest)
		a, err := m.getManifest(ctx, localReader(repo), target.Manifest.Digest, held, found, anonymously)
		if err == nil {
			m.storeManifest(repo, a)
		}
		return resolvedTag{}, err
	case !target.Blob.IsZero():
		size, err := c.StatBlob(ctx, repo.Path, target.Blob)
		if err == nil {
			m.links.addDurably(repo, target.Blob, size)
		}
		return resolvedTag{}, err
	}
	_, err := m.fetchPage(ctx, localReader(repo), tagsOf(repo), anonymously)
	return resolvedTag{}, err
}

// noteMissing caches that the tag in target does not exist. Call it after the upstream's "not found". withFarm says that the farm's
// credential was tried too. noteMissing does nothing if target is no tag. It also does nothing if repo is known to need a credential
// that was not tried, because the upstream may hide the tag.
func (m *Mirror) noteMissing(repo oci.Repository, target access.Target, withFarm bool) {
	v, _, known := m.upstreams.visibilities.get(repo)
	if target.Manifest.Tag != "" && (!known || v.public() || withFarm && m.upstreams.isOpen(repo, v)) {
		m.tags.setMissing(newTagKey(repo, target.Manifest.Tag, target.Accept))
	}
}

// probeAsFarm returns the upstream's error unless the farm's credential can read the target in repo, a shared repository. For a tag, it
// caches and returns the answer: a digest that is cached already may be private.
func (m *Mirror) probeAsFarm(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) (resolvedTag, error) {
	farm := identity{Identity: upstream.Farm()}
	if target.Manifest.Tag != "" {
		key := newTagKey(repo, target.Manifest.Tag, target.Accept)
		t, err := m.fetchTag(ctx, farm, c.As(farm.Identity), key)
		if v, _, _ := m.upstreams.visibilities.get(repo); isMissing(err) && v.FarmMayRead { // otherwise the farm may lack the right
			m.tags.setMissing(key)
		}
		return t, err
	}
	return resolvedTag{}, probe(ctx, c.As(farm.Identity), repo, target)
}

// probe sends the upstream a small request for the target with the identity of c: a HEAD, or a list of one tag. It
// returns nil if c may read the target, and otherwise the upstream's error. Upstreams do not count these requests
// against their pull limits.
func probe(ctx context.Context, c *upstream.Client, repo oci.Repository, target access.Target) error {
	var err error
	switch {
	case !target.Blob.IsZero():
		_, err = c.StatBlob(ctx, repo.Path, target.Blob)
	case target.Manifest.Tag != "": // with other media types than the anonymous request, a public tag could look hidden
		_, _, err = c.Resolve(ctx, repo.Path, target.Manifest.Tag, acceptTypes(acceptClass(target.Accept)))
	case target.Manifest != (oci.Reference{}):
		_, _, err = c.Resolve(ctx, repo.Path, target.Manifest.String(), oci.ManifestTypes())
	default:
		_, _, err = c.Tags(ctx, repo.Path, 1, "")
	}
	return err
}

// lastVisibility returns the last known visibility of repo, for use while the upstream does not answer. cause is the
// error of the failed request. If this node knows no visibility, or only "public", it asks all trusted nodes; see learnLastVisibility.
// lastVisibility fails with cause when no node knows a visibility, and when cause is an answer of the upstream. It also fails as
// checkLastVisibility does, unless checkShared allows the target.
//
// The result is cached. With extend, it counts as fresh for retryVisibilityAfter. For a public or shared repository, it also
// caches what trusted nodes know about the target.
func (m *Mirror) lastVisibility(ctx context.Context, repo oci.Repository, target access.Target, cause error, extend bool) (visibility, error) {
	if !isUnreachable(cause) {
		return visibility{}, cause
	}
	v, _, known := m.upstreams.visibilities.getFor(repo, target)
	if !known || v.public() { // a missing tag can close a shared repository on one node, and that must not spread
		m.learnLastVisibility(ctx, repo)
		if v, _, known = m.upstreams.visibilities.getFor(repo, target); !known {
			return m.lastListVisibility(ctx, repo, target, cause)
		}
	}
	if extend {
		m.upstreams.visibilities.retryLater(repo)
	}
	d, open := digestOf(target), m.upstreams.isOpen(repo, v)
	if open && target.Manifest.Tag != "" {
		key := newTagKey(repo, target.Manifest.Tag, target.Accept)
		m.learnLastTag(ctx, key, cause)
		t, _ := m.staleTag(key, cause)
		if _, covered := m.cover(repo, target, v); !covered {
			d = t.Descriptor.Digest
		}
	}
	if open && !d.IsZero() {
		m.findLinkElsewhere(ctx, repo, d, cause)
	}
	v, err := m.checkLastVisibility(repo, target, v, cause)
	if err != nil {
		v.tag, err = m.checkShared(ctx, repo, target, err)
	}
	return v, err
}

// learnLastVisibility asks all trusted nodes for their cached visibility of repo. If this node has none, it caches one of the answers;
// "private" has priority over "public". Otherwise it caches only a later answer that closes repo.
func (m *Mirror) learnLastVisibility(ctx context.Context, repo oci.Repository) {
	asked := time.Now() // before the request, so that network delay can only make an answer look older
	answers := m.owners.AskMembers(ctx, questionAbout(tracker.GetVisibility, repo, access.Target{}))
	own, _, known := m.upstreams.visibilities.get(repo)
	var best visibility
	for _, a := range answers {
		other := visibilityIn(a)
		other.At = asked.Add(-a.VisibilityAge)
		if other.Kind == tracker.UnknownVisibility || known && !m.upstreams.closes(repo, other, own) {
			continue
		}
		if m.upstreams.isOpen(repo, other) && !other.At.After(m.store.EvictedUntil(visibilityRecord)) {
			continue // this node may have evicted a later refusal
		}
		if best.Kind == tracker.UnknownVisibility || best.public() && (!other.public() || other.At.After(best.At)) || m.upstreams.closes(repo, other, best) {
			best = other
		}
	}
	if best.Kind != tracker.UnknownVisibility {
		m.upstreams.visibilities.set(repo, best)
	}
}

// checkShared succeeds if repo is shared, was last known as open to every client, and the farm's credential can read the target now.
// It returns the result of probeAsFarm, and caches no visibility. It fails with the upstream's "not found" for that credential, and
// with cause in all other cases.
func (m *Mirror) checkShared(ctx context.Context, repo oci.Repository, target access.Target, cause error) (resolvedTag, error) {
	client, err := m.upstreams.client(repo)
	v, _, _ := m.upstreams.visibilities.getFor(repo, target)
	if err != nil || !client.HasCredentials(repo.Path) || !m.upstreams.isShared(repo) || !v.FarmMayRead && !m.upstreams.KnownPublic(repo) {
		return resolvedTag{}, cause
	}
	if t, err := m.probeAsFarm(ctx, client, repo, target); err == nil || isMissing(err) {
		return t, err
	}
	return resolvedTag{}, cause
}

// lastListVisibility returns the visibility Public if the target is a list and another trusted node has cached a public list of the
// tags of repo. Otherwise it fails with cause.
func (m *Mirror) lastListVisibility(ctx context.Context, repo oci.Repository, target access.Target, cause error) (visibility, error) {
	if isList(target) {
		if a, _ := newest(m.owners.AskMembers(ctx, tagsOf(repo))); a.Visibility == tracker.Public {
			return visibilityIn(a), nil
		}
	}
	return visibility{}, cause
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
