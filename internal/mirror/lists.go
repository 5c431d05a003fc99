package mirror

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// listRecord is the kind of record under which the store keeps pages of tags and referrers.
const listRecord = "list"

// A Page is a page of tags, or the index of all referrers, as the upstream gave it.
type Page struct {
	Raw      []byte
	Link     string // the upstream's Link header to the next page; "" on the last page
	Filtered bool   // referrers: only those of the wanted artifact type are listed
	Stale    bool   // the last known answer, because the upstream gave none
}

// A cachedPage is a page as the store keeps it.
type cachedPage struct {
	Body     []byte    `json:"body"`
	Link     string    `json:"link,omitempty"`
	Filtered bool      `json:"filtered,omitempty"`
	Private  bool      `json:"private,omitempty"` // it was read with a credential, and is not shared
	At       time.Time `json:"at"`                // when the upstream gave it
}

// answer returns p for another node. stale says that the upstream has given no newer answer.
func (p cachedPage) answer(stale bool) tracker.Answer {
	a := tracker.Answer{
		Body: p.Body, Link: p.Link, Filtered: p.Filtered, Stale: stale, Size: int64(len(p.Body)), Age: age(p.At),
	}
	if p.Private {
		a.Visibility = tracker.Private
	}
	return a
}

// Tags returns a page of the tags of repo in the upstream's order: at most n after the tag last. With n = 0 the upstream
// chooses the size. It fails with oci.ErrNotFound when there is no such repository, and with oci.ErrUnavailable when the
// upstream gives no answer and no node knows an old one.
func (m *Mirror) Tags(ctx context.Context, repo oci.Repository, n int, last string) (Page, error) {
	return m.list(ctx, tracker.Question{Kind: tracker.ListTags, Repository: repo, N: n, Last: last})
}

// Referrers returns the index of the manifests in repo whose subject is d. An artifactType other than "" leaves out all
// others if the upstream can filter. It fails with oci.ErrNotFound when there is no such repository, and with
// oci.ErrUnavailable when the upstream gives no answer and no node knows an old one.
func (m *Mirror) Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) (Page, error) {
	return m.list(ctx, tracker.Question{Kind: tracker.ListReferrers, Repository: repo, Reference: oci.Reference{Digest: d}, Last: artifactType})
}

// list returns a page from its owner, which asks the upstream at most once within the tag_ttl. It fails as askOwner does. If the page
// needed a credential, the client of ctx needs one too, even in a public repository. list then also fails as allowCredential does.
func (m *Mirror) list(ctx context.Context, q tracker.Question) (Page, error) {
	a, err := m.askOwner(ctx, q, func(ctx context.Context) (tracker.Answer, error) {
		defer m.claimAnswers(q)
		return m.answerList(ctx, localReader(q.Repository), q)
	})
	if err == nil && m.isPrivateList(q.Repository, a) {
		err = m.allowCredential(ctx, access.Request{Repository: q.Repository, Action: access.Read, Caller: access.CallerOf(ctx)}, visibilityIn(a))
	}
	if err != nil {
		return Page{}, err
	}
	return Page{Raw: a.Body, Link: a.Link, Filtered: a.Filtered, Stale: a.Stale}, nil
}

// isPrivateList reports whether a, an answer with a list of repo, is only for clients with a credential.
func (m *Mirror) isPrivateList(repo oci.Repository, a tracker.Answer) bool {
	return a.Visibility == tracker.Private && !m.upstreams.isOpen(repo, visibilityIn(a))
}

// listKey returns the same text for equal questions about a list.
func listKey(q tracker.Question) string {
	return fmt.Sprintf("%d %s %s %d %q", q.Kind, q.Repository, q.Reference, q.N, q.Last)
}

// answerList answers a question for tags or referrers that this node owns, from the cache or from the upstream. While the
// upstream does not answer, it returns the last page that any trusted node has cached, marked as stale. It fails with the
// upstream's error, such as oci.ErrNotFound.
func (m *Mirror) answerList(ctx context.Context, r transfer.Reader, q tracker.Question) (tracker.Answer, error) {
	key := listKey(q)
	return readUpstream(ctx, m, r, key, func(ctx context.Context) (tracker.Answer, error) {
		if p, known := m.cachedPage(key); known && time.Since(p.At).Abs() < m.upstreams.tagTTL(q.Repository) {
			return p.answer(false), nil
		}
		p, err := m.fetchPage(ctx, r, q, m.upstreams.askForList)
		if err != nil {
			return m.lastPage(ctx, q, err)
		}
		return p.answer(false), nil
	})
}

// tagsOf returns the question for the first page of the tags of repo.
func tagsOf(repo oci.Repository) tracker.Question {
	return tracker.Question{Kind: tracker.ListTags, Repository: repo}
}

// fetchPage requests a page of tags, or the referrers of a manifest, from the upstream and caches it on disk. ask selects the
// identities for the request. It fails with the upstream's error, or with oci.ErrNotFound when a question for referrers has
// no digest.
func (m *Mirror) fetchPage(ctx context.Context, r transfer.Reader, q tracker.Question, ask asker) (p cachedPage, err error) {
	var subject oci.Digest
	if q.Kind == tracker.ListReferrers {
		if subject, err = digestIn(q); err != nil {
			return cachedPage{}, err
		}
	}
	err = ask(ctx, r, func(who identity, c *upstream.Client) (err error) {
		p.Private = m.upstreams.isPrivateRead(q.Repository, who)
		if q.Kind == tracker.ListTags {
			p.Body, p.Link, err = c.Tags(ctx, q.Repository.Path, q.N, q.Last)
		} else {
			p.Body, p.Filtered, err = c.Referrers(ctx, q.Repository.Path, subject, q.Last)
		}
		return err
	})
	if err != nil {
		return cachedPage{}, err
	}
	p.At = time.Now()
	if raw, err := json.Marshal(p); err == nil {
		_ = m.store.PutRecord(listRecord, listKey(q), raw, time.Time{}) // some pages are too large for a record
	}
	return p, nil
}

// lastPage returns the latest page that this node or a trusted one has cached, marked as stale, for use while the upstream does not
// answer. cause is the error of the failed request. lastPage returns cause when no node has the page, and when cause is an answer of
// the upstream, such as "not found".
func (m *Mirror) lastPage(ctx context.Context, q tracker.Question, cause error) (tracker.Answer, error) {
	if !isUnreachable(cause) {
		return tracker.Answer{}, cause
	}
	p, known := m.cachedPage(listKey(q))
	a := p.answer(true)
	if !known { // this node may have evicted a later page
		p.At = m.store.EvictedUntil(listRecord)
	}
	if other, ok := newest(m.owners.AskMembers(ctx, q)); ok && other.Age < age(p.At) {
		a, known = other, true
	}
	if !known {
		return tracker.Answer{}, cause
	}
	m.metrics.staleAnswers.Inc()
	return a, nil
}

// cachedPage returns the page on this node's disk for key, a listKey, however old it is. It returns false when there is no readable
// one.
func (m *Mirror) cachedPage(key string) (cachedPage, bool) {
	raw, _, err := m.store.Record(listRecord, key)
	if err != nil {
		return cachedPage{}, false
	}
	var p cachedPage
	err = json.Unmarshal(raw, &p) // before p is read: in one return statement the order is undefined
	return p, err == nil
}
