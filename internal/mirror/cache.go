package mirror

import (
	"encoding/json"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	maxEntries = 50_000
	// maxTombstones limits the number of cached rejections for keys that had no previous entry.
	maxTombstones = 4096
	// repoLinkRewriteInterval is the minimum interval between writes of an unchanged repository link. Without it, every
	// range request and tag lookup would write to the store.
	repoLinkRewriteInterval = maxEntryTTL / 10
	// assumedClockError is used to estimate the age of an undated entry, which is assumed to have been written this
	// long before the node started. See entry.undated.
	assumedClockError = time.Hour
)

// An entry is an upstream's response for a cacheKey. The store keeps it as JSON.
type entry struct {
	Digest    oci.Digest `json:"digest,omitzero"`
	MediaType string     `json:"media_type,omitempty"` // manifest type as served by this repository
	Size      int64      `json:"size,omitempty"`       // in bytes; -1 if the upstream sent none
	Body      []byte     `json:"body,omitempty"`       // list or manifest content; only lists are cached
	NextPage  string     `json:"next,omitempty"`       // Link header for the next page of tags
	Filtered  bool       `json:"filtered,omitempty"`   // referrers are filtered by artifact type

	Private bool `json:"private,omitempty"` // the request needed a credential
	// Shared means that the request used the farm's credentials in a shared repository.
	Shared bool `json:"shared,omitempty"`
	// Gone means that the upstream denied access to the content or does not have it. It prevents older entries from
	// being served during an outage. See goneEntry.
	Gone bool `json:"gone,omitempty"`
	// Missing accompanies Gone if an anonymous request for a tag returned "not found", rather than a denial.
	Missing bool `json:"missing,omitempty"`

	At      time.Time `json:"at"`                // when the upstream was queried
	Expired bool      `json:"expired,omitempty"` // served only during an outage, regardless of age

	retryAt    time.Time // earliest time to retry a failed refresh
	staleCause error     // why the refresh failed

	// undated is set if the stored timestamp is in the future because this host's clock is behind. In that case, At
	// holds the node's start time. The stored record is left unchanged, so it becomes valid again once the clock is
	// corrected.
	undated bool
	// provisional is set on an entry that was copied from another server while the local record was undated. Once the
	// clock is corrected, the local record may prove to be newer.
	provisional bool
}

// A goneReason describes why older entries must no longer be served.
type goneReason int

const (
	rejectedAnonymous      goneReason = iota // authenticated clients may still have access
	missingWithCredentials                   // an authenticated request returned "not found"
	forbidden                                // blocked by upstream policy (412 or 451)
	tagMoved                                 // the tag changed, and its new digest is unknown
)

// goneEntry returns an entry that invalidates older entries. It applies to all requests if Private is set, and only to
// anonymous requests otherwise.
func goneEntry(why goneReason, at time.Time) entry {
	return entry{Gone: true, Private: why != rejectedAnonymous, At: at}
}

func (e entry) isAnonymousRejection() bool  { return e.Gone && !e.Private }
func (e entry) isGoneWithCredentials() bool { return e.Gone && e.Private }

// isFromWarm reports whether the entry e for k came from ExpireTag rather than from an upstream response. ExpireTag
// creates such entries when a tag is warmed or pinned.
func isFromWarm(k cacheKey, e entry) bool {
	return k.kind == tracker.ResolveTag && e.MediaType == "" && !e.Gone
}

// isStale reports whether the last attempt to refresh e failed.
func (e entry) isStale() bool { return !e.retryAt.IsZero() }

// effectiveTime returns the timestamp used to compare e with entries from other servers. If e is undated, its age is
// estimated. An undated rejection is assumed to be as recent as possible, because failing a pull is safer than serving
// withdrawn content.
func (e entry) effectiveTime() time.Time {
	if e.undated && !e.Gone {
		return e.At.Add(-assumedClockError)
	}
	return e.At
}

// forPeer converts e into a response for another node. Nodes exchange ages, not times, because their clocks may differ.
func (e entry) forPeer() tracker.Response {
	return tracker.Response{
		Digest:     e.Digest,
		MediaType:  e.MediaType,
		Size:       e.Size,
		Body:       e.Body,
		LinkHeader: e.NextPage,
		Filtered:   e.Filtered,
		Private:    e.Private,
		Shared:     e.Shared,
		Gone:       e.Gone,
		Missing:    e.Missing,
		Age:        max(0, time.Since(e.At)),
	}
}

// entryFromPeer converts a server's response into an entry, subtracting its age from now to get the timestamp.
func entryFromPeer(e tracker.Response, now time.Time) entry {
	return entry{
		Digest:    e.Digest,
		MediaType: e.MediaType,
		Size:      e.Size,
		Body:      e.Body,
		NextPage:  e.LinkHeader,
		Filtered:  e.Filtered,
		Private:   e.Private,
		Shared:    e.Shared,
		Gone:      e.Gone,
		Missing:   e.Missing,
		At:        now.Add(-e.Age),
	}
}

// An entryCache keeps the latest entry for each key, in memory and in the store's index. Losing an entry cannot expose
// private content, because content without an entry is never served.
//
// A tag has a separate entry for each client class, which is a group of clients that accept the same manifest media
// types. An upstream may resolve the tag differently for each class.
type entryCache struct {
	store   *blobstore.Store
	log     *slog.Logger
	started time.Time

	mu     sync.Mutex // serializes changes
	recent *lru.Cache[cacheKey, entry]
	// Tombstones are kept separately because any client can create them, and they must not evict entries that are
	// needed during an outage.
	tombstones *lru.Cache[cacheKey, entry]
	copies     copyTable // entries from other servers that supersede local entries
	journal    journal
}

func newEntryCache(store *blobstore.Store, log *slog.Logger) *entryCache {
	return &entryCache{
		store:      store,
		log:        log,
		started:    time.Now(),
		recent:     lru.New[cacheKey, entry](maxEntries, 0),
		tombstones: lru.New[cacheKey, entry](maxTombstones, 0),
	}
}

// latest returns the newest entry for k, considering both the local cache and the entries in fromServers.
func (c *entryCache) latest(k cacheKey, r requestAuth, fromServers []entry) (entry, bool) {
	entries := fromServers
	own, ok := c.getForOutage(k)
	_, isCopy := c.copied(k)
	hasOriginal := isCopy && slices.ContainsFunc(fromServers, func(e entry) bool { return isDuplicate(e, own) })
	if ok && !hasOriginal {
		entries = append(entries, own)
	}

	if r.credentials { // anonymous rejections do not apply to authenticated lookups
		entries = slices.DeleteFunc(entries, entry.isAnonymousRejection)
	}

	if len(entries) == 0 {
		return entry{}, false
	}
	return slices.MaxFunc(entries, func(a, b entry) int { return a.effectiveTime().Compare(b.effectiveTime()) }), true
}

// getForOutage is like get, but if a tag has no entry for k's client class, it tries classes that accept more media
// types. It uses their newest entry, provided that the client accepts the manifest's type.
func (c *entryCache) getForOutage(k cacheKey) (entry, bool) {
	e, ok := c.get(k)
	if ok || k.kind != tracker.ResolveTag {
		return e, ok
	}

	for wider, other := range c.classes(k.repo, k.ref.Tag) {
		if wider.acceptsAll(k.class) && other.At.After(e.At) {
			e = other
		}
	}

	if e.Gone { // a rejection also applies to clients that accept fewer types
		return e, true
	}
	return e, e.MediaType != "" && k.accepts(e.MediaType)
}

// get returns the entry for k from memory or from the store, regardless of age.
func (c *entryCache) get(k cacheKey) (entry, bool) {
	if e, ok := c.copied(k); ok {
		return e, true
	}
	if e, ok := c.recent.Get(k); ok && (!e.undated || time.Now().Before(e.retryAt)) {
		return e, true
	}

	e, ok := c.stored(k)
	if !ok {
		return c.tombstones.Get(k)
	}

	if !k.isList() && !e.undated {
		c.recent.SetIfAbsent(k, e)
	}
	return e, true
}

// stored returns this node's own entry for k from the store, without loading it into memory.
func (c *entryCache) stored(k cacheKey) (e entry, ok bool) {
	raw, _, err := c.store.Record(k.record())
	if err != nil || json.Unmarshal(raw, &e) != nil {
		return entry{}, false
	}

	if e.At.After(time.Now()) {
		e.At = c.started
		e.Expired = true
		e.undated = true
	}
	return e, true
}

// copied returns the entry for k that was copied from another server. It returns false if there is none, or if the
// local record proved to be newer after a clock correction.
func (c *entryCache) copied(k cacheKey) (entry, bool) {
	e, ok := c.copies.get(k)
	if !e.provisional {
		return e, ok
	}

	// Compare ages rather than timestamps. The copy's age and the node's uptime come from the monotonic clock, so
	// correcting the wall clock does not affect them.
	own, _ := c.stored(k)
	ownAge := time.Since(own.At)
	isCorrected := !own.undated && ownAge > time.Since(c.started)
	return e, !isCorrected || ownAge > time.Since(e.At)
}

// copiedOrStored is like stored, but prefers an entry copied from another server.
func (c *entryCache) copiedOrStored(k cacheKey) (entry, bool) {
	if e, ok := c.copied(k); ok {
		return e, true
	}
	return c.stored(k)
}

// storedKeys returns the keys of all local records of the given kinds. List records are not supported.
func (c *entryCache) storedKeys(kinds ...string) []cacheKey {
	var keys []cacheKey
	for _, kind := range kinds {
		for _, key := range c.store.RecordKeys(kind) {
			if k, ok := keyOfRecord(kind, key); ok {
				keys = append(keys, k)
			}
		}
	}
	return keys
}

// setCopy caches an entry from another server if it supersedes the current entry for k.
func (c *entryCache) setCopy(k cacheKey, e entry) {
	c.mu.Lock()
	defer c.mu.Unlock()

	known, _ := c.get(k)
	if !supersedes(k, e, known) {
		return
	}

	e.provisional = known.undated || known.provisional
	e.Expired = true
	e.Body = nil
	c.copies.set(k, e)
	c.tombstones.Remove(k)
}

// set caches e unless the cache has a newer entry for k. For a tag, it also invalidates outdated entries for other
// client classes.
func (c *entryCache) set(k cacheKey, e entry) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if now := time.Now(); e.At.After(now) { // a future timestamp from another host would block later entries
		e.At = now
	}

	before, known := c.get(k)
	if e.undated { // update only the in-memory backoff, to preserve the stored timestamp
		if before.undated && !k.isList() {
			c.recent.Set(k, e)
		}
		return
	}

	copied, hasCopy := c.copied(k)
	replacesCopy := hasCopy && isDuplicate(copied, e)
	if before.At.After(e.At) && !replacesCopy {
		return
	}
	if k.isRepoLink() && repeatsRepoLink(e, before) {
		return
	}

	if _, isTombstone := c.tombstones.Get(k); e.Gone && (!known || isTombstone) {
		c.tombstones.Set(k, e)
	} else {
		c.put(k, e)
	}

	switch {
	case k.kind == tracker.StatBlob && e.Private && !e.Gone:
		c.put(privateBlobKey(k.ref.Digest), e)
	case k.kind == tracker.ResolveTag && e.Gone:
		c.invalidateOtherClasses(k, e)
	case k.kind == tracker.ResolveTag && e.Digest != before.Digest:
		c.moveOtherClasses(k, before, e)
	}
}

// repeatsRepoLink reports whether writing the repository link e would only duplicate a recent write.
func repeatsRepoLink(e, before entry) bool {
	return e.agreesWith(before) && !e.Expired && !before.Expired && e.At.Sub(before.At) < repoLinkRewriteInterval
}

func (e entry) agreesWith(other entry) bool {
	sameContent := e.MediaType == other.MediaType && e.Size == other.Size
	sameAccess := e.Private == other.Private && e.Shared == other.Shared && e.Gone == other.Gone
	return sameContent && sameAccess
}

// invalidateOtherClasses is called when the upstream rejects a request for the tag k. It invalidates the tag's older
// entries for other client classes (see entryCache).
//
// A rejection does not always mean that the tag was deleted, because many registries also return "not found" if the
// client lacks permission or does not accept the manifest's media type. An entry is therefore kept in two cases:
//
//   - The entry required a client's credentials, but the rejected request was anonymous.
//   - The entry's class accepts a media type that the rejected request did not.
func (c *entryCache) invalidateOtherClasses(k cacheKey, gone entry) {
	for other, old := range c.classes(k.repo, k.ref.Tag) {
		hadAccess := gone.isGoneWithCredentials() || !old.Private || old.Shared
		if hadAccess && k.acceptsAll(other.class) && !old.Gone && old.At.Before(gone.At) {
			c.put(other, gone)
		}
	}
}

// moveOtherClasses updates or invalidates the entries for other client classes after the tag k resolves to a new
// digest, so that no client is served the old digest.
func (c *entryCache) moveOtherClasses(k cacheKey, before, now entry) {
	for other, old := range c.classes(k.repo, k.ref.Tag) {
		if old.Gone || old.Digest == now.Digest || !old.At.Before(now.At) {
			continue
		}

		// An upstream may serve one manifest per media type, so a different digest does not imply that the tag moved.
		sameType := old.MediaType == now.MediaType
		suitsOther := sameType || other.accepts(now.MediaType)
		hasMoved := old.Digest == before.Digest || sameType || (suitsOther && k.accepts(old.MediaType))
		switch {
		case hasMoved && suitsOther:
			old = now
		case hasMoved:
			old = goneEntry(tagMoved, now.At)
		case before.Digest.IsZero(), old.undated:
			continue
		}

		old.Expired = true
		c.put(other, old)
	}
}

// makePrivate marks the repository link k as private and reports whether it was public.
func (c *entryCache) makePrivate(k cacheKey) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	e, ok := c.get(k)
	if !ok || e.Private {
		return false
	}
	e.Private = true
	c.put(k, e)
	return true
}

// persistBlobLink writes the repository link k to the store if it exists only in memory, for example because it was
// copied from another server. Links to stored blobs are never revalidated, so nothing else would write the link, and it
// would be lost on restart.
//
// The link keeps its timestamp and is not added to the journal. This prevents it from being copied back to a server
// that has just removed the image.
func (c *entryCache) persistBlobLink(k cacheKey) {
	if _, isCopy := c.copies.get(k); !isCopy && c.store.HasRecord(k.record()) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	e, ok := c.get(k)
	if !ok || e.Gone {
		return
	}

	if e.Private { // isWeakClaim needs this record after a restart (P6)
		c.write(privateBlobKey(k.ref.Digest), e)
	}
	c.write(k, e)
}

// put writes the entry for k and adds it to the journal, from which other servers copy it. The caller holds mu.
func (c *entryCache) put(k cacheKey, e entry) {
	c.write(k, e)
	if !k.isList() {
		c.journal.add(k)
	}
}

// write replaces the entry for k in memory and in the store. Lists stay out of memory because they can be large. The
// caller holds mu.
func (c *entryCache) write(k cacheKey, e entry) {
	e.undated = false
	e.provisional = false

	c.tombstones.Remove(k)
	if !k.isList() {
		e.Body = nil
		c.recent.Set(k, e)
		c.copies.remove(k)
	}

	kind, key := k.record()
	raw, err := json.Marshal(e)
	if err == nil {
		err = c.store.PutRecord(kind, key, raw, time.Time{})
	}
	if err != nil && !errors.Is(err, oci.ErrTooLarge) { // oversized lists are not cached
		c.log.Warn("cannot store an upstream response", slog.String("kind", kind), slog.String("key", key),
			slog.Any("error", err))
	}
}

func (c *entryCache) remove(k cacheKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.copies.remove(k)
	c.recent.Remove(k)
	c.tombstones.Remove(k)
	c.store.DropRecord(k.record())
}

// classes returns the cached entries of a tag for all client classes.
func (c *entryCache) classes(repo oci.Repository, tag string) map[cacheKey]entry {
	found := map[cacheKey]entry{}
	for k := manifestKey(repo, oci.Reference{Tag: tag}, nil); k.class > 0; k.class-- {
		if e, ok := c.get(k); ok {
			found[k] = e
		}
	}
	return found
}

// allTags yields every cached tag along with its entries for all client classes. It does not add the entries to the
// in-memory cache. The map is valid only until the next iteration.
func (c *entryCache) allTags(yield func(oci.Image, map[cacheKey]entry) bool) {
	classesByTag := map[oci.Image][]int{}
	for _, keys := range [][]cacheKey{c.storedKeys(tagRecord), c.copies.keys(), c.tombstones.Keys()} {
		for _, k := range keys {
			if k.kind == tracker.ResolveTag {
				name := oci.Image{Repository: k.repo, Tag: k.ref.Tag}
				classesByTag[name] = append(classesByTag[name], k.class)
			}
		}
	}

	entries := map[cacheKey]entry{}
	for name, classes := range classesByTag {
		clear(entries)
		k := manifestKey(name.Repository, oci.Reference{Tag: name.Tag}, nil)
		for _, class := range classes {
			k.class = class
			if e, ok := c.copiedOrStored(k); ok {
				entries[k] = e
			} else if e, ok := c.tombstones.Get(k); ok {
				entries[k] = e
			}
		}

		if !yield(name, entries) {
			return
		}
	}
}
