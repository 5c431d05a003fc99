package record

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
	// MaxTTL is how long a repository link is used before the upstream is queried again.
	MaxTTL = time.Hour

	maxEntries = 50_000
	// maxTombstones limits the number of cached rejections for keys that had no previous entry.
	maxTombstones = 4096
	// repoLinkRewriteInterval is the minimum interval between writes of an unchanged repository link. Without it, every
	// range request and tag lookup would write to the store.
	repoLinkRewriteInterval = MaxTTL / 10
)

// Config describes the node that owns a Cache.
type Config struct {
	// Server indicates that the node is a server, which stamps its entries and exchanges them with other servers.
	Server bool
	// IsHosted reports whether a repository is hosted. The entries of such a repository are never copied.
	IsHosted func(oci.Repository) bool
}

// A Cache keeps the latest entry for each key, in memory and in the store's index. Losing an entry cannot expose
// private content, because content without an entry is never served.
//
// A tag has a separate entry for each client class, which is a group of clients that accept the same manifest media
// types. An upstream may resolve the tag differently for each class.
type Cache struct {
	cfg     Config
	store   *blobstore.Store
	log     *slog.Logger
	started time.Time
	copying iolock.Mutex // acquired before mu; see PauseCopies

	mu     sync.Mutex // serializes changes
	recent *lru.Cache[Key, Entry]
	// Tombstones are kept separately because any client can create them, and they must not evict entries that are
	// needed during an outage.
	tombstones *lru.Cache[Key, Entry]
	journal    journal
}

// NewCache returns a cache of the entries in store.
func NewCache(cfg Config, store *blobstore.Store, log *slog.Logger) *Cache {
	return &Cache{
		cfg:        cfg,
		store:      store,
		log:        log,
		started:    time.Now(),
		recent:     lru.New[Key, Entry](maxEntries, 0),
		tombstones: lru.New[Key, Entry](maxTombstones, 0),
	}
}

// Latest returns the newest entry for k, considering both the local cache and the entries in fromServers.
func (c *Cache) Latest(k Key, hasCredentials bool, fromServers []Entry) (Entry, bool) {
	own, hasOwn := c.GetForOutage(k)
	if hasCredentials { // anonymous rejections do not apply to authenticated lookups
		fromServers = slices.DeleteFunc(fromServers, Entry.IsAnonymousRejection)
		hasOwn = hasOwn && !own.IsAnonymousRejection()
	}

	var newest Entry
	if len(fromServers) > 0 {
		newest = slices.MaxFunc(fromServers, Entry.Compare)
	}
	hasOriginal := own.isSameRecord(newest) && own.kind != Warmed // an original response may be fresh, unlike a copy
	if hasOwn && own.Compare(newest) > 0 && !hasOriginal {
		return own, true
	}
	return newest, len(fromServers) > 0
}

// GetForOutage is like Get, but if a tag has no response for k's client class, it tries classes that accept more media
// types. It uses their newest entry, provided that the client accepts the manifest's type.
func (c *Cache) GetForOutage(k Key) (Entry, bool) {
	e, ok := c.Get(k)
	hasResponse := ok && e.kind != Removed
	if hasResponse || k.Kind != tracker.ResolveTag {
		return e, ok
	}

	for wider, other := range c.Classes(k.Repo, k.Ref.Tag) {
		if wider.AcceptsAll(k.Class) && other.Compare(e) > 0 {
			e = other
		}
	}

	if e.IsGone() { // a rejection also applies to clients that accept fewer types
		return e, true
	}

	mediaType := e.MediaType
	if e.kind == Warmed {
		manifest, _ := c.Get(DigestKey(k.Repo, e.Digest))
		mediaType = manifest.MediaType
	}
	return e, mediaType != "" && k.Accepts(mediaType)
}

// Get returns the entry for k from memory or from the store, regardless of age.
func (c *Cache) Get(k Key) (Entry, bool) {
	if e, ok := c.recent.Get(k); ok {
		return c.withPlausibleAge(e), true
	}

	e, ok := c.stored(k)
	if !ok {
		return c.tombstones.Get(k)
	}

	if !k.IsList() {
		c.recent.SetIfAbsent(k, e)
	}
	return e, true
}

// stored returns the entry for k from the store, without loading it into memory.
func (c *Cache) stored(k Key) (Entry, bool) {
	raw, _, err := c.store.Record(k.Record())
	if err != nil {
		return Entry{}, false
	}
	e, ok := Parse(k, raw)
	return c.withPlausibleAge(e), ok
}

// StoredKeys returns the keys of all local records of the given kinds. List records are not supported.
func (c *Cache) StoredKeys(kinds ...string) []Key {
	var keys []Key
	for _, kind := range kinds {
		for _, key := range c.store.RecordKeys(kind) {
			if k, ok := keyOfRecord(kind, key); ok {
				keys = append(keys, k)
			}
		}
	}
	return keys
}

// Set caches e unless the cache has a newer entry for k, and returns e with the stamp to send to other nodes. For a
// tag, it also invalidates outdated entries for other client classes.
func (c *Cache) Set(k Key, e Entry) Entry {
	c.mu.Lock()
	defer c.mu.Unlock()

	if now := time.Now(); e.at.After(now) { // a future timestamp from another host would block later entries
		e.at = now
	}

	before, known := c.Get(k)
	if e.Compare(before) < 0 && !e.outdates(before) && !e.isSameRecord(before) {
		return c.stampAfter(e, Entry{})
	}
	if k.IsRepoLink() && repeatsRepoLink(e, before) {
		return e.withStamp(before.stamp)
	}

	if e.stamp == 0 && k.Kind == tracker.ResolveTag && !e.AgreesWith(before) {
		for _, old := range c.Classes(k.Repo, k.Ref.Tag) { // callers compare the entries of all classes
			if old.at.Before(e.at) {
				e = c.stampAfter(e, old)
			}
		}
	}
	if !e.expired { // marking an entry as stale or expired keeps its stamp
		e = c.stampAfter(e, before)
	}

	if _, isTombstone := c.tombstones.Get(k); e.IsGone() && (!known || isTombstone) {
		c.tombstones.Set(k, e)
	} else {
		c.put(k, e)
	}

	switch {
	case k.Kind == tracker.StatBlob && e.IsPrivate():
		c.put(PrivateBlobKey(k.Ref.Digest), e)
	case k.Kind == tracker.ResolveTag && e.IsGone():
		c.invalidateOtherClasses(k, e)
	case k.Kind == tracker.ResolveTag && e.Digest != before.Digest:
		c.moveOtherClasses(k, before, e)
	}
	return e
}

// repeatsRepoLink reports whether writing the repository link e would only duplicate a recent write.
func repeatsRepoLink(e, before Entry) bool {
	elapsed := max(e.at.Sub(before.at), e.StampTime().Sub(before.StampTime()))
	return e.AgreesWith(before) && !e.expired && !before.expired && elapsed < repoLinkRewriteInterval
}

// invalidateOtherClasses is called when the upstream rejects a request for the tag k. It invalidates the tag's older
// entries for other client classes (see Cache).
//
// A rejection does not always mean that the tag was deleted, because many registries also return "not found" if the
// client lacks permission or does not accept the manifest's media type. An entry is therefore kept in two cases:
//
//   - The entry required a client's credentials, but the rejected request was anonymous.
//   - The entry's class accepts a media type that the rejected request did not.
func (c *Cache) invalidateOtherClasses(k Key, gone Entry) {
	for other, old := range c.Classes(k.Repo, k.Ref.Tag) {
		hadAccess := gone.IsGoneForAll() || !old.access.Private || old.access.Shared
		if hadAccess && k.AcceptsAll(other.Class) && !old.IsGone() && gone.outdates(old) {
			c.put(other, c.stampAfter(gone, old))
		}
	}
}

// moveOtherClasses updates or invalidates the entries for other client classes after the tag k resolves to a new
// digest, so that no client is served the old digest.
func (c *Cache) moveOtherClasses(k Key, before, now Entry) {
	for other, old := range c.Classes(k.Repo, k.Ref.Tag) {
		if (old.IsGone() && old.kind != Pinned) || old.Digest == now.Digest || !now.outdates(old) {
			continue
		}

		// An upstream may serve one manifest per media type, so a different digest does not imply that the tag moved.
		sameType := old.MediaType == now.MediaType
		suitsOther := sameType || other.Accepts(now.MediaType)
		hasMoved := old.Digest == before.Digest || sameType || (suitsOther && k.Accepts(old.MediaType))
		switch {
		case hasMoved && suitsOther:
			old = c.stampAfter(now, old)
		case hasMoved:
			old = c.stampAfter(NewWithdrawn(now.at).AsOf(now), old)
		case before.Digest.IsZero():
			continue
		}

		c.put(other, old.expire())
	}
}

// KeepLink retains the repository link k while an image that uses it is removed, and reports whether k has an entry. A
// server raises the stamp above the removal marks of servers that have no other use for the link.
func (c *Cache) KeepLink(k Key, makePrivate bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	e, ok := c.Get(k)
	if !ok || e.IsGone() {
		return ok
	}

	switch {
	case !c.cfg.Server:
	case makePrivate && e.IsPublic(): // stay below any server's new confirmation that the link is public
		e = e.withStamp(e.stamp + 2)
	default:
		e = e.withStamp(max(e.stamp+2, time.Now().UnixNano()))
	}
	e.access.Private = e.access.Private || makePrivate
	c.put(k, e)
	return true
}

// PersistBlobLink writes the repository link k again if the store has evicted it. Links to stored blobs are never
// revalidated, so nothing else would write the link, and it would be lost on restart.
func (c *Cache) PersistBlobLink(k Key) {
	if c.store.HasRecord(k.Record()) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	e, ok := c.Get(k)
	if !ok || e.IsGone() {
		return
	}

	if e.IsPrivate() { // isWeakClaim needs this record after a restart (P6)
		c.write(PrivateBlobKey(k.Ref.Digest), e, time.Now())
	}
	c.write(k, e, time.Now())
}

// replace stores e for k with its own stamp, regardless of the current entry.
func (c *Cache) replace(k Key, e Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.put(k, e)
}

// put writes the entry for k and adds it to the journal, from which other servers copy it. The caller holds mu.
func (c *Cache) put(k Key, e Entry) {
	c.write(k, e, time.Now())
	if !k.IsList() {
		c.journal.add(k)
	}
}

// write replaces the entry for k in memory and in the store. Lists stay out of memory because they can be large. The
// store evicts the records with the earliest storedAt first. The caller holds mu.
func (c *Cache) write(k Key, e Entry, storedAt time.Time) {
	c.tombstones.Remove(k)
	if !k.IsList() {
		e.Body = nil
		c.recent.Set(k, e)
	}

	kind, key := k.Record()
	raw, err := json.Marshal(e.encode())
	if err == nil {
		err = c.store.PutRecordAt(kind, key, raw, storedAt, time.Time{})
	}
	if err != nil && !errors.Is(err, oci.ErrTooLarge) { // oversized lists are not cached
		c.log.Warn("cannot store an upstream response", slog.String("kind", kind), slog.String("key", key),
			slog.Any("error", err))
	}
}

// Remove deletes the entry for k. A server leaves a mark, so that the entry is not copied back. The mark outranks only
// that entry and older ones: with the current time, a fast clock would also override later pulls.
func (c *Cache) Remove(k Key) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if e, ok := c.Get(k); ok && c.cfg.Server && c.isCopied(k) {
		if e.kind != Removed {
			c.put(k, Entry{kind: Removed, at: e.at}.withStamp(e.StampTime().UnixNano()+1))
		}
		return
	}

	c.recent.Remove(k)
	c.tombstones.Remove(k)
	c.store.DropRecord(k.Record())
}

// Classes returns the cached entries of a tag for all client classes.
func (c *Cache) Classes(repo oci.Repository, tag string) map[Key]Entry {
	found := map[Key]Entry{}
	for k := ManifestKey(repo, oci.Reference{Tag: tag}, nil); k.Class > 0; k.Class-- {
		if e, ok := c.Get(k); ok {
			found[k] = e
		}
	}
	return found
}

// AllTags yields every cached tag along with its entries for all client classes. It does not add the entries to the
// in-memory cache. The map is valid only until the next iteration.
func (c *Cache) AllTags(yield func(oci.Image, map[Key]Entry) bool) {
	classesByTag := map[oci.Image][]int{}
	for _, keys := range [][]Key{c.StoredKeys(tagRecord), c.tombstones.Keys()} {
		for _, k := range keys {
			if k.Kind == tracker.ResolveTag {
				name := oci.Image{Repository: k.Repo, Tag: k.Ref.Tag}
				classesByTag[name] = append(classesByTag[name], k.Class)
			}
		}
	}

	entries := map[Key]Entry{}
	for name, classes := range classesByTag {
		clear(entries)
		k := ManifestKey(name.Repository, oci.Reference{Tag: name.Tag}, nil)
		for _, class := range classes {
			k.Class = class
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
