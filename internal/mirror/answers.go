package mirror

import (
	"cmp"
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// questionAbout returns a question of the given kind about a blob or manifest in repo. If target names neither, the
// question is about the repository as a whole.
func questionAbout(kind tracker.Kind, repo oci.Repository, target access.Target) tracker.Question {
	q := tracker.Question{Kind: kind, Repository: repo, Accept: target.Accept}
	switch {
	case !target.Blob.IsZero():
		q.Reference, q.Blob = oci.Reference{Digest: target.Blob}, true
	default:
		q.Reference = target.Manifest
	}
	return q
}

// targetOf returns the tag, manifest or blob that a question is about. It returns the zero Target, which stands for the
// repository's lists, when the question is about a list or about the repository as a whole.
func targetOf(q tracker.Question) access.Target {
	switch {
	case q.Reference == (oci.Reference{}), q.Kind == tracker.ListTags, q.Kind == tracker.ListReferrers:
		return access.Target{}
	case q.Blob && (q.Kind == tracker.GetVisibility || q.Kind == tracker.CheckAccess), q.Kind == tracker.StatBlob:
		return access.Target{Blob: q.Reference.Digest}
	}
	return access.Target{Manifest: q.Reference, Accept: q.Accept}
}

// askOwner returns the answer of the trusted node that owns the subject of q, or the result of own; see Owners.Ask. It blocks until this
// node knows the ring. It fails with the error of the owner, of own or of ctx, or with oci.ErrUnavailable.
//
// After a rate limit, the owner may not have tried the token that came with the question; see tryIdentities. So askOwner also calls own
// then, if this node has internet access and the credential of a client.
func (m *Mirror) askOwner(ctx context.Context, q tracker.Question, own func(context.Context) (tracker.Answer, error)) (tracker.Answer, error) {
	if err := m.awaitRing(ctx); err != nil {
		return tracker.Answer{}, err
	}
	askedHere := false
	a, err := m.owners.Ask(ctx, ownerKey(q), q, func(ctx context.Context) (tracker.Answer, error) {
		askedHere = true
		return own(ctx)
	})
	if isRateLimited(err) && !askedHere && q.Kind != tracker.GetVisibility && m.hasEgress() && len(m.upstreams.credentials.list(q.Repository)) > 0 {
		return own(ctx)
	}
	return a, err
}

// ownerKey returns the key whose position on the ring decides which node owns the subject of q. All questions about one
// tag, or about one digest, have the same key. So one node gets them all and can use one answer of the upstream for
// them.
func ownerKey(q tracker.Question) string {
	if q.Kind == tracker.ListTags || q.Kind == tracker.ListReferrers {
		return listKey(q)
	}
	switch {
	case q.Reference == (oci.Reference{}):
		return listKey(tagsOf(q.Repository))
	case q.Reference.Tag == "":
		return q.Reference.Digest.String()
	}
	return q.Repository.String() + ":" + q.Reference.Tag
}

// Document answers a question of another node about a tag, manifest, blob or list that this node owns or has cached. With
// q.CachedOnly it does not ask the upstream.
//
// It fails with oci.ErrNotFound when the content does not exist or is not cached, with oci.ErrNameUnknown when the upstream
// is not configured on this node, and with oci.ErrUnsupported for an unknown kind of question. An ordinary member gets
// oci.ErrUnauthorized for a private repository without a token, and oci.ErrUnavailable above its rate limit. Otherwise
// Document fails with the upstream's error.
func (m *Mirror) Document(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	switch _, err := m.upstreams.client(q.Repository); {
	case q.CachedOnly && (err == nil || m.hosts(q.Repository)):
		return m.answerFromCache(q)
	case m.hosts(q.Repository):
		return m.answerHosted(ctx, q)
	case err != nil:
		return tracker.Answer{}, err
	}
	if q.Node != "" {
		return m.answerMember(ctx, q)
	}
	if q.Kind == tracker.StatBlob {
		return m.answerStatInShare(ctx, q)
	}
	defer m.claimAnswers(q)
	return m.answerFromUpstream(ctx, q)
}

// claimAnswers protects the cached answers to q from eviction: the repository's visibility, and the tag, list or link. They count against
// the quota of q's sender; see blobstore.Store.ClaimRecord. After an eviction, this node could use older answers of other nodes in an
// outage. Do not call claimAnswers for a question that an ordinary member can make another node ask.
func (m *Mirror) claimAnswers(q tracker.Question) {
	claimant := cmp.Or(q.Node, blobstore.Farm)
	m.upstreams.visibilities.claim(q.Repository, targetOf(q), claimant)
	switch {
	case q.Kind == tracker.ListTags || q.Kind == tracker.ListReferrers:
		m.store.ClaimRecord(listRecord, listKey(q), claimant)
	case q.Reference.Tag != "":
		m.tags.cache.claim(newTagKey(q.Repository, q.Reference.Tag, q.Accept), claimant)
	case !q.Reference.Digest.IsZero():
		m.links.claim(q.Repository, q.Reference.Digest, claimant)
	}
}

// answerFromUpstream answers a question about a repository of an upstream, which it asks unless the answer is cached. It fails
// as Document does.
func (m *Mirror) answerFromUpstream(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	switch q.Kind { // these two use no credential of this node
	case tracker.GetVisibility:
		return m.answerVisibility(ctx, q)
	case tracker.CheckAccess:
		return m.answerAccess(ctx, q)
	}
	r, err := m.readerFor(ctx, q)
	if err != nil {
		return tracker.Answer{}, err
	}
	switch q.Kind {
	case tracker.ResolveTag:
		return m.answerTag(ctx, r, newTagKey(q.Repository, q.Reference.Tag, q.Accept))
	case tracker.ListTags, tracker.ListReferrers:
		a, err := m.answerList(ctx, r, q)
		if err == nil && m.isPrivateList(q.Repository, a) && q.Node != "" { // the repository itself may be public
			if err := m.allowToken(ctx, q, visibilityIn(a)); err != nil {
				return tracker.Answer{}, err
			}
		}
		return a, err
	}
	d, err := digestIn(q)
	if err != nil {
		return tracker.Answer{}, err
	}
	switch q.Kind {
	case tracker.GetManifest:
		return m.answerManifest(ctx, r, d)
	case tracker.StatBlob:
		return m.answerStat(ctx, r, d)
	}
	return tracker.Answer{}, fmt.Errorf("%w: question of kind %d", oci.ErrUnsupported, q.Kind)
}

// answerFromCache answers a question from this node's cache and disk, however old the data is. It sends no request. It
// fails with oci.ErrNotFound when the data is not cached. An ordinary member gets oci.ErrUnauthorized for a list that
// needed a credential.
func (m *Mirror) answerFromCache(q tracker.Question) (tracker.Answer, error) {
	missing := fmt.Errorf("%q of %s: %w", q.Reference, q.Repository, oci.ErrNotFound)
	switch q.Kind {
	case tracker.GetVisibility:
		if v, _, known := m.upstreams.visibilities.get(q.Repository); known {
			return v.addTo(tracker.Answer{}), nil
		}
		return tracker.Answer{}, missing
	case tracker.ResolveTag:
		if t, known := m.tags.get(newTagKey(q.Repository, q.Reference.Tag, q.Accept)); known {
			return m.withVisibility(q, t.answer()), nil
		}
		return tracker.Answer{}, missing
	case tracker.ListTags, tracker.ListReferrers:
		if p, known := m.cachedPage(listKey(q)); known {
			if p.Private && q.Node != "" { // the member's own question may have put it there
				return tracker.Answer{}, oci.ErrUnauthorized
			}
			if v, _, known := m.upstreams.visibilities.getFor(q.Repository, access.Target{}); known && !p.Private {
				return v.addTo(p.answer(true)), nil
			}
			return p.answer(true), nil
		}
		return tracker.Answer{}, missing
	}
	d, err := digestIn(q)
	if err != nil {
		return tracker.Answer{}, err
	}
	if a, ok := m.storedManifest(q.Repository, d); ok && q.Kind == tracker.GetManifest {
		return m.withVisibility(q, a), nil
	}
	if a, ok := m.links.answer(q.Repository, d); ok && q.Kind == tracker.StatBlob {
		return m.withVisibility(q, a), nil
	}
	return tracker.Answer{}, missing
}

// withVisibility returns a with the cached visibility of the target of q, or a unchanged if none is cached. If the cached visibility of a
// tag is for another digest than a.Digest, the result says Private.
func (m *Mirror) withVisibility(q tracker.Question, a tracker.Answer) tracker.Answer {
	v, _, known := m.upstreams.visibilities.getFor(q.Repository, targetOf(q))
	if !known {
		return a
	}
	if !v.appliesTo(a.Digest) {
		v = visibility{Kind: tracker.Private, At: v.At}
	}
	return v.addTo(a)
}

// digestIn returns the digest that a question is about. It fails with oci.ErrNotFound when there is none.
func digestIn(q tracker.Question) (oci.Digest, error) {
	if q.Reference.Digest.IsZero() {
		return oci.Digest{}, fmt.Errorf("%q is no digest: %w", q.Reference, oci.ErrNotFound)
	}
	return q.Reference.Digest, nil
}

// newest returns the answer with the lowest Age, which is the time since the upstream gave it. It returns false when
// answers is empty.
func newest(answers []tracker.Answer) (tracker.Answer, bool) {
	if len(answers) == 0 {
		return tracker.Answer{}, false
	}
	best := answers[0]
	for _, a := range answers[1:] {
		if a.Age < best.Age {
			best = a
		}
	}
	return best, true
}
