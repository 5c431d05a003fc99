package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// maxTags bounds the tags whose digest is kept in memory.
	maxTags = 20_000
	// tagRecord is the kind of record under which the store keeps the digests of tags.
	tagRecord = "tag"
	// retryTagAfter is how long the last known digest is used before the upstream is asked again, after it gave no answer.
	retryTagAfter = 2 * time.Second
)

// A tagKey names a tag for one class of clients that accept the same media types. An upstream may give each class another manifest.
type tagKey struct {
	repo  oci.Repository
	tag   string
	class int // see acceptClass
}

// newTagKey returns the key of a tag for clients that accept these media types; nil means any.
func newTagKey(repo oci.Repository, tag string, accept []string) tagKey {
	return tagKey{repo, tag, acceptClass(accept)}
}

// String returns the repository, the tag and the class as one text. It is the key of the record on disk and of shared requests.
func (k tagKey) String() string {
	return k.repo.String() + ":" + k.tag + "\x00" + strconv.Itoa(k.class)
}

// question returns the question for the node that owns the tag.
func (k tagKey) question() tracker.Question {
	return tracker.Question{Kind: tracker.ResolveTag, Repository: k.repo, Reference: oci.Reference{Tag: k.tag}, Accept: acceptTypes(k.class)}
}

// acceptClass converts the media types that a client accepts into a bit mask, so that clients with the same abilities
// share one cached answer. Bit i stands for oci.ManifestTypes()[i]. A client that accepts */* or names none of these
// types gets the mask of all types.
func acceptClass(accept []string) int {
	all := 1<<len(oci.ManifestTypes()) - 1
	class := 0
	for i, t := range oci.ManifestTypes() {
		if slices.Contains(accept, t) {
			class |= 1 << i
		}
	}
	if class == 0 || slices.Contains(accept, "*/*") {
		return all
	}
	return class
}

// acceptTypes returns the media types that the clients of a class accept.
func acceptTypes(class int) []string {
	var types []string
	for i, t := range oci.ManifestTypes() {
		if class>>i&1 == 1 {
			types = append(types, t)
		}
	}
	return types
}

// A resolvedTag is an upstream's answer about a tag.
type resolvedTag struct {
	Descriptor oci.Descriptor `json:"descriptor"`        // of its manifest; without a digest there is no such tag
	At         time.Time      `json:"at"`                // when the upstream said so
	Expired    bool           `json:"expired,omitempty"` // the tag has moved since, so the answer is only for outages
	Via        []string       `json:"via,omitempty"`     // the nodes that have passed the answer on; none if this node asked the upstream
	until      time.Time      // the upstream is not asked again before; tagCache.get computes it, unless the answer is stale
	stale      bool           // the upstream was asked again since, and gave no answer
	received   time.Time      // when this node got the answer; zero if it is from disk
	requested  time.Time      // when this node sent the request; zero if the answer is from disk or from another node
}

// via implements answer.
func (t resolvedTag) via() []string { return t.Via }

// exists reports whether the upstream has the tag.
func (t resolvedTag) exists() bool { return !t.Descriptor.Digest.IsZero() }

// fresh reports whether t may be used without asking the upstream again.
func (t resolvedTag) fresh() bool { return time.Now().Before(t.until) }

// answers reports whether t may be used for the client's request that ctx belongs to: t was fresh when the request began, or it
// arrived since. So the read that follows Allow uses the answer that Allow has checked. A new one could be private.
func (t resolvedTag) answers(ctx context.Context) bool {
	arrived := access.CallerOf(ctx).Arrived
	return t.fresh() || !arrived.IsZero() && (arrived.Before(t.until) || !t.received.Before(arrived))
}

// answer converts t into an answer for another node.
func (t resolvedTag) answer() tracker.Answer {
	return tracker.Answer{
		Digest: t.Descriptor.Digest, MediaType: t.Descriptor.MediaType, Size: t.Descriptor.Size,
		Stale: t.stale, Age: age(t.At), Via: t.Via,
	}
}

// resolvedIn converts another node's answer about a tag into a resolvedTag. a.Age counts back from now. A stale answer stays fresh for
// retryTagAfter.
func resolvedIn(a tracker.Answer, now time.Time) resolvedTag {
	t := resolvedTag{
		Descriptor: oci.Descriptor{MediaType: a.MediaType, Digest: a.Digest, Size: a.Size},
		At:         now.Add(-a.Age), Via: a.Via, stale: a.Stale,
	}
	if a.Stale {
		t.until = now.Add(retryTagAfter)
	}
	return t
}

// tagCache remembers the digests of tags, in memory and on disk.
type tagCache struct {
	cache *answerCache[tagKey, resolvedTag]
	ttl   func(oci.Repository) time.Duration
}

func newTagCache(store *blobstore.Store, trusted trustedNodes, ttl func(oci.Repository) time.Duration, log *slog.Logger) *tagCache {
	return &tagCache{cache: newAnswerCache[tagKey, resolvedTag](tagRecord, maxTags, store, trusted, log), ttl: ttl}
}

// get returns the cached answer for a tag, however old it is. It returns false when there is none. Whether the answer is fresh depends
// on the tag_ttl of now, not on that at the time of the answer.
func (c *tagCache) get(key tagKey) (resolvedTag, bool) {
	t, ok := c.cache.get(key)
	if t.exists() && !t.stale && !t.Expired && !t.At.After(time.Now()) { // the clock may have been set back
		t.until = t.At.Add(c.ttl(key.repo))
	}
	return t, ok
}

// classes returns the cached answers for a tag, for all classes of clients.
func (c *tagCache) classes(repo oci.Repository, tag string) map[tagKey]resolvedTag {
	found := map[tagKey]resolvedTag{}
	for key := newTagKey(repo, tag, nil); key.class > 0; key.class-- {
		if t, ok := c.cache.get(key); ok {
			found[key] = t
		}
	}
	return found
}

// isOutdated reports whether t is a stale answer, and this node has a later one in which the tag has moved or is gone. The tag's
// owner misses such a change when this node cannot reach it and asks another one. An answer that this node may have evicted counts too.
func (c *tagCache) isOutdated(key tagKey, t resolvedTag) bool {
	if !t.stale {
		return false
	}
	own, known := c.cache.get(key)
	if !known {
		own.At = c.cache.store.EvictedUntil(tagRecord)
	}
	return own.At.After(t.At) && own.Descriptor.Digest != t.Descriptor.Digest
}

// set caches an answer for a tag in memory and on disk. A stale answer goes to disk only if it has another digest. set
// ignores an outdated answer; see isOutdated. When the tag has moved, older answers for other classes of clients expire. Otherwise a
// host would pull two versions in turn.
func (c *tagCache) set(key tagKey, t resolvedTag) {
	if c.isOutdated(key, t) {
		return
	}
	before, _ := c.cache.get(key)
	if t.stale || !t.Expired {
		t.received = time.Now()
	}
	if c.cache.set(key, t); t.stale {
		if before.Descriptor.Digest != t.Descriptor.Digest {
			t.Expired = true // the record does not say that it is stale, and must not count as fresh after a restart
			c.cache.write(key, t)
		}
		return
	}
	if c.cache.write(key, t); before.Descriptor.Digest == t.Descriptor.Digest {
		return
	}
	for other, old := range c.classes(key.repo, key.tag) {
		// The first answer for a class may differ only because the upstream has another format for it.
		moved := before.exists() || old.Descriptor.MediaType == t.Descriptor.MediaType
		if moved && old.Descriptor.Digest != t.Descriptor.Digest && old.At.Before(t.At) {
			old.Expired = true
			c.cache.set(other, old)
			c.cache.write(other, old)
		}
	}
}

// setMissing caches that there is no such tag, in memory and on disk. Another node may still have an earlier digest of it.
func (c *tagCache) setMissing(key tagKey) {
	missing := resolvedTag{At: time.Now(), received: time.Now()}
	c.cache.set(key, missing)
	c.cache.write(key, missing)
}

// resolveTag returns the descriptor of the manifest that a tag names. If Allow has checked a digest for the request of ctx, it returns
// that one. Otherwise it uses this node's cache if that is fresh enough, or asks the tag's owner and caches the answer. While nobody
// answers, it returns the last known descriptor, marked as stale. It fails with oci.ErrNotFound when the tag does not exist, and with
// oci.ErrUnavailable when nobody answers and nothing is cached.
func (m *Mirror) resolveTag(ctx context.Context, key tagKey) (resolvedTag, error) {
	if t := requestOf(ctx).tag; t.exists() {
		return t, nil
	}
	if t, ok := m.tags.get(key); ok && t.exists() && t.answers(ctx) {
		return t, nil
	}
	return share(ctx, &m.requests, "resolve "+key.String(), func(ctx context.Context) (resolvedTag, error) {
		own := false
		a, err := m.askOwner(ctx, key.question(), func(ctx context.Context) (tracker.Answer, error) {
			own = true
			return m.answerTag(ctx, localReader(key.repo), key)
		})
		if err != nil {
			return m.staleTag(key, err)
		}
		t := resolvedIn(a, time.Now())
		if m.tags.isOutdated(key, t) {
			return m.staleTag(key, fmt.Errorf("the upstream of %s gives the tag's owner no answer: %w", key.repo, oci.ErrUnavailable))
		}
		if !own {
			m.tags.set(key, t)
		}
		return t, nil
	})
}

// answerTag answers a question for a tag that this node owns. It asks the upstream only when the cached digest is older than
// the tag TTL. While the upstream does not answer, it returns the last digest that any trusted node knows, marked as stale. It
// fails with oci.ErrNotFound when the tag does not exist or is invalid, and with oci.ErrUnavailable when no digest is known.
// It does not cache the "not found" that the token of an ordinary member gets.
func (m *Mirror) answerTag(ctx context.Context, r transfer.Reader, key tagKey) (tracker.Answer, error) {
	if err := oci.CheckTag(key.tag); err != nil {
		return tracker.Answer{}, fmt.Errorf("%w: %w", oci.ErrNotFound, err)
	}
	t, err := readUpstream(ctx, m, r, key.String(), func(ctx context.Context) (resolvedTag, error) {
		if t, ok := m.tags.get(key); ok && t.fresh() {
			return t, nil
		}
		var t resolvedTag
		err := m.upstreams.ask(ctx, r, func(who identity, c *upstream.Client) (err error) {
			t, err = m.fetchTag(ctx, who, c, key)
			return err
		})
		if err == nil {
			return t, nil
		}
		if r.Node != "" && r.Token != "" && isMissing(err) { // some upstreams answer an expired token with 404
			return resolvedTag{}, err
		}
		m.learnLastTag(ctx, key, err)
		if r.Token != "" { // the upstream may fail for this token only, so other questions must ask again
			return m.lastTag(key, err)
		}
		return m.staleTag(key, err)
	})
	if err != nil {
		return tracker.Answer{}, err
	}
	return t.answer(), nil
}

// fetchTag requests the digest of a tag through c, which has the identity who. It returns the answer, and caches it unless a later
// request has answered first. It also stores the manifest's link, the manifest itself if the upstream has sent it, and a private read
// if this is one. It fails with the upstream's error, such as oci.ErrNotFound.
func (m *Mirror) fetchTag(ctx context.Context, who identity, c *upstream.Client, key tagKey) (resolvedTag, error) {
	requested := time.Now()
	d, raw, err := c.Resolve(ctx, key.repo.Path, key.tag, acceptTypes(key.class))
	if err != nil {
		return resolvedTag{}, err
	}
	if m.upstreams.isPrivateRead(key.repo, who) { // before anything is cached: an old "public" would cover it
		m.upstreams.visibilities.addPrivateRead(key.repo)
	}
	if raw != nil {
		m.storeManifest(key.repo, tracker.Answer{Digest: d.Digest, MediaType: d.MediaType, Body: raw})
	}
	m.links.addManifest(key.repo, d.Digest, d.Size, nil)
	t := resolvedTag{Descriptor: d, At: time.Now(), requested: requested}
	if cached, _ := m.tags.get(key); !cached.requested.After(requested) { // a later request may have overtaken this one
		m.tags.set(key, t)
	}
	return t, nil
}

// learnLastTag caches the latest digest that any trusted node knows for a tag, if it is newer than this node's own. It may record a
// private read; see notePrivateRead. cause is the error of the failed request to the upstream. learnLastTag does nothing when cause is
// an answer, such as "not found", or within retryTagAfter of staleTag.
func (m *Mirror) learnLastTag(ctx context.Context, key tagKey, cause error) {
	last, known := m.tags.get(key)
	if !isUnreachable(cause) || last.stale && last.fresh() {
		return
	}
	if !known { // this node may have evicted a later answer
		last.At = m.store.EvictedUntil(tagRecord)
	}
	asked := time.Now() // before the request, so that network delay can only make an answer look older
	answers := m.owners.AskMembers(ctx, key.question())
	if v, _, ok := m.upstreams.visibilities.get(key.repo); ok && !v.public() {
		// A node that does not know that the repository needs a credential takes the 404 of a hidden tag for a deletion.
		answers = slices.DeleteFunc(answers, func(a tracker.Answer) bool {
			return a.Digest.IsZero() && a.Visibility != tracker.Private && a.Visibility != tracker.Hidden
		})
	}
	if a, ok := newest(answers); ok {
		if other := resolvedIn(a, asked); other.At.After(last.At) {
			other.stale, other.until, other.Expired = false, time.Time{}, true
			m.notePrivateRead(key.repo, a, cause)
			m.tags.set(key, other)
		}
	}
}

// staleTag returns the last known digest of a tag during an outage, and caches it as valid for retryTagAfter. Until then no
// question about the tag reaches the upstream. It fails as lastTag does.
func (m *Mirror) staleTag(key tagKey, cause error) (resolvedTag, error) {
	t, err := m.lastTag(key, cause)
	if err == nil {
		m.tags.set(key, t)
	}
	return t, err
}

// lastTag returns the digest that this node knows for a tag, marked as stale, for use while the upstream does not answer. cause is the
// error of the failed request. lastTag returns cause when the tag is not cached, and when cause is an answer of the upstream. If the
// upstream says that the tag does not exist, lastTag caches that.
func (m *Mirror) lastTag(key tagKey, cause error) (resolvedTag, error) {
	if errors.Is(cause, oci.ErrNotFound) {
		m.tags.setMissing(key)
	}
	t, known := m.tags.get(key)
	if !isUnreachable(cause) || !known || !t.exists() {
		return resolvedTag{}, cause
	}
	m.metrics.staleAnswers.Inc()
	m.log.Warn("serving the last known digest of a tag", slog.String("repository", key.repo.String()),
		slog.String("tag", key.tag), slog.Any("error", cause))
	t.stale, t.until = true, time.Now().Add(retryTagAfter)
	return t, nil
}
