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
	"github.com/pullonce/pullonce/internal/support/iolock"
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
	// Removed accompanies Gone if the entry is a removal mark rather than a response. See entryCache.remove.
	Removed bool `json:"removed,omitempty"`

	At      time.Time `json:"at"`                // when the upstream was queried, by this node's clock
	Stamp   int64     `json:"stamp,omitempty"`   // Unix nanoseconds by a server's clock, or 0; see compare
	Expired bool      `json:"expired,omitempty"` // served only during an outage, regardless of age

	retryAt    time.Time // earliest time to retry a failed refresh
	staleCause error     // why the refresh failed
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

// isFromPin reports whether e only records the digest that hosts pulled while a tag was pinned. See Images.NotePin.
func (e entry) isFromPin() bool { return e.Gone && !e.Digest.IsZero() }

// isFromWarm reports whether the entry e for k came from ExpireTag rather than from an upstream response. ExpireTag
// creates such entries when a tag is warmed.
func isFromWarm(k cacheKey, e entry) bool {
	return k.kind == tracker.ResolveTag && e.MediaType == "" && !e.Gone
}

// isStale reports whether the last attempt to refresh e failed.
func (e entry) isStale() bool { return !e.retryAt.IsZero() }

// forPeer converts e into a response for another node. It sends an age instead of At, because clocks may differ.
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
		Removed:    e.Removed,
		Stamp:      e.Stamp,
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
		Removed:   e.Removed,
		Stamp:     e.Stamp,
		At:        now.Add(-e.Age),
	}
}

// An entryCache keeps the latest entry for each key, in memory and in the store's index. Losing an entry cannot expose
// private content, because content without an entry is never served.
//
// A tag has a separate entry for each client class, which is a group of clients that accept the same manifest media
// types. An upstream may resolve the tag differently for each class.
type entryCache struct {
	cfg     Config
	store   *blobstore.Store
	log     *slog.Logger
	started time.Time
	copying iolock.Mutex // acquired before mu; see Images.PauseCopies

	mu     sync.Mutex // serializes changes
	recent *lru.Cache[cacheKey, entry]
	// Tombstones are kept separately because any client can create them, and they must not evict entries that are
	// needed during an outage.
	tombstones *lru.Cache[cacheKey, entry]
	journal    journal
}

func newEntryCache(cfg Config, store *blobstore.Store, log *slog.Logger) *entryCache {
	return &entryCache{
		cfg:        cfg,
		store:      store,
		log:        log,
		started:    time.Now(),
		recent:     lru.New[cacheKey, entry](maxEntries, 0),
		tombstones: lru.New[cacheKey, entry](maxTombstones, 0),
	}
}

// latest returns the newest entry for k, considering both the local cache and the entries in fromServers.
func (c *entryCache) latest(k cacheKey, r requestAuth, fromServers []entry) (entry, bool) {
	own, hasOwn := c.getForOutage(k)
	if r.credentials { // anonymous rejections do not apply to authenticated lookups
		fromServers = slices.DeleteFunc(fromServers, entry.isAnonymousRejection)
		hasOwn = hasOwn && !own.isAnonymousRejection()
	}

	var newest entry
	if len(fromServers) > 0 {
		newest = slices.MaxFunc(fromServers, entry.compare)
	}
	hasOriginal := own.isSameRecord(newest) && !isFromWarm(k, own) // an original response may be fresh, unlike a copy
	if hasOwn && own.compare(newest) > 0 && !hasOriginal {
		return own, true
	}
	return newest, len(fromServers) > 0
}

// getForOutage is like get, but if a tag has no response for k's client class, it tries classes that accept more media
// types. It uses their newest entry, provided that the client accepts the manifest's type.
func (c *entryCache) getForOutage(k cacheKey) (entry, bool) {
	e, ok := c.get(k)
	hasResponse := ok && !e.Removed
	if hasResponse || k.kind != tracker.ResolveTag {
		return e, ok
	}

	for wider, other := range c.classes(k.repo, k.ref.Tag) {
		if wider.acceptsAll(k.class) && other.compare(e) > 0 {
			e = other
		}
	}

	if e.Gone { // a rejection also applies to clients that accept fewer types
		return e, true
	}

	mediaType := e.MediaType
	if isFromWarm(k, e) {
		manifest, _ := c.get(digestKey(k.repo, e.Digest))
		mediaType = manifest.MediaType
	}
	return e, mediaType != "" && k.accepts(mediaType)
}

// get returns the entry for k from memory or from the store, regardless of age.
func (c *entryCache) get(k cacheKey) (entry, bool) {
	if e, ok := c.recent.Get(k); ok {
		return c.withPlausibleAge(e), true
	}

	e, ok := c.stored(k)
	if !ok {
		return c.tombstones.Get(k)
	}

	if !k.isList() {
		c.recent.SetIfAbsent(k, e)
	}
	return e, true
}

// stored returns the entry for k from the store, without loading it into memory.
func (c *entryCache) stored(k cacheKey) (e entry, ok bool) {
	raw, _, err := c.store.Record(k.record())
	if err != nil || json.Unmarshal(raw, &e) != nil {
		return entry{}, false
	}
	return c.withPlausibleAge(e), true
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

// set caches e unless the cache has a newer entry for k, and returns e with the stamp to send to other nodes. For a
// tag, it also invalidates outdated entries for other client classes.
func (c *entryCache) set(k cacheKey, e entry) entry {
	c.mu.Lock()
	defer c.mu.Unlock()

	if now := time.Now(); e.At.After(now) { // a future timestamp from another host would block later entries
		e.At = now
	}

	before, known := c.get(k)
	if e.compare(before) < 0 && !e.outdates(before) && !e.isSameRecord(before) {
		return c.stampAfter(e, entry{})
	}
	if k.isRepoLink() && repeatsRepoLink(e, before) {
		e.Stamp = before.Stamp
		return e
	}

	if e.Stamp == 0 && k.kind == tracker.ResolveTag && !e.agreesWith(before) {
		for _, old := range c.classes(k.repo, k.ref.Tag) { // getForOutage and newest compare across classes
			if old.At.Before(e.At) {
				e = c.stampAfter(e, old)
			}
		}
	}
	if !e.Expired { // marking an entry as stale or expired keeps its stamp
		e = c.stampAfter(e, before)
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
	return e
}

// repeatsRepoLink reports whether writing the repository link e would only duplicate a recent write.
func repeatsRepoLink(e, before entry) bool {
	elapsed := max(e.At.Sub(before.At), e.stampTime().Sub(before.stampTime()))
	return e.agreesWith(before) && !e.Expired && !before.Expired && elapsed < repoLinkRewriteInterval
}

func (e entry) agreesWith(other entry) bool {
	sameContent := e.Digest == other.Digest && e.MediaType == other.MediaType && e.Size == other.Size
	sameAccess := e.Private == other.Private && e.Shared == other.Shared && e.Gone == other.Gone
	return sameContent && sameAccess && e.Removed == other.Removed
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
		if hadAccess && k.acceptsAll(other.class) && !old.Gone && gone.outdates(old) {
			c.put(other, c.stampAfter(gone, old))
		}
	}
}

// moveOtherClasses updates or invalidates the entries for other client classes after the tag k resolves to a new
// digest, so that no client is served the old digest.
func (c *entryCache) moveOtherClasses(k cacheKey, before, now entry) {
	for other, old := range c.classes(k.repo, k.ref.Tag) {
		if (old.Gone && !old.isFromPin()) || old.Digest == now.Digest || !now.outdates(old) {
			continue
		}

		// An upstream may serve one manifest per media type, so a different digest does not imply that the tag moved.
		sameType := old.MediaType == now.MediaType
		suitsOther := sameType || other.accepts(now.MediaType)
		hasMoved := old.Digest == before.Digest || sameType || (suitsOther && k.accepts(old.MediaType))
		switch {
		case hasMoved && suitsOther:
			old = c.stampAfter(now, old)
		case hasMoved:
			moved := goneEntry(tagMoved, now.At)
			moved.Stamp = now.Stamp
			old = c.stampAfter(moved, old)
		case before.Digest.IsZero():
			continue
		}

		old.Expired = true
		c.put(other, old)
	}
}

// keepLink retains the repository link k while an image that uses it is removed, and reports whether k has an entry. A
// server raises the stamp above the removal marks of servers that have no other use for the link.
func (c *entryCache) keepLink(k cacheKey, makePrivate bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	e, ok := c.get(k)
	if !ok || e.Gone {
		return ok
	}

	switch {
	case !c.cfg.Server:
	case makePrivate && !e.Private: // stay below any server's new confirmation that the link is public
		e.Stamp += 2
	default:
		e.Stamp = max(e.Stamp+2, time.Now().UnixNano())
	}
	e.Private = e.Private || makePrivate
	c.put(k, e)
	return true
}

// persistBlobLink writes the repository link k again if the store has evicted it. Links to stored blobs are never
// revalidated, so nothing else would write the link, and it would be lost on restart.
func (c *entryCache) persistBlobLink(k cacheKey) {
	if c.store.HasRecord(k.record()) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	e, ok := c.get(k)
	if !ok || e.Gone {
		return
	}

	if e.Private { // isWeakClaim needs this record after a restart (P6)
		c.write(privateBlobKey(k.ref.Digest), e, time.Now())
	}
	c.write(k, e, time.Now())
}

// replace stores e for k with its own stamp, regardless of the current entry.
func (c *entryCache) replace(k cacheKey, e entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.put(k, e)
}

// put writes the entry for k and adds it to the journal, from which other servers copy it. The caller holds mu.
func (c *entryCache) put(k cacheKey, e entry) {
	c.write(k, e, time.Now())
	if !k.isList() {
		c.journal.add(k)
	}
}

// write replaces the entry for k in memory and in the store. Lists stay out of memory because they can be large. The
// store evicts the records with the earliest storedAt first. The caller holds mu.
func (c *entryCache) write(k cacheKey, e entry, storedAt time.Time) {
	c.tombstones.Remove(k)
	if !k.isList() {
		e.Body = nil
		c.recent.Set(k, e)
	}

	kind, key := k.record()
	raw, err := json.Marshal(e)
	if err == nil {
		err = c.store.PutRecordAt(kind, key, raw, storedAt, time.Time{})
	}
	if err != nil && !errors.Is(err, oci.ErrTooLarge) { // oversized lists are not cached
		c.log.Warn("cannot store an upstream response", slog.String("kind", kind), slog.String("key", key),
			slog.Any("error", err))
	}
}

// remove deletes the entry for k. A server leaves a mark, so that the entry is not copied back. The mark outranks only
// that entry and older ones: with the current time, a fast clock would also override later pulls.
func (c *entryCache) remove(k cacheKey) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if e, ok := c.get(k); ok && c.cfg.Server && c.isCopied(k) {
		if !e.Removed {
			c.put(k, entry{Gone: true, Private: true, Removed: true, At: e.At, Stamp: e.stampTime().UnixNano() + 1})
		}
		return
	}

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
	for _, keys := range [][]cacheKey{c.storedKeys(tagRecord), c.tombstones.Keys()} {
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
			if e, ok := c.stored(k); ok {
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
