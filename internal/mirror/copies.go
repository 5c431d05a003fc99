package mirror

import (
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	maxCopies  = 100_000
	maxJournal = 16_384
	// duplicateWindow is the maximum difference between two servers' timestamps for the same upstream response. It
	// allows for network delays.
	duplicateWindow = time.Second
)

// RecordsSince implements tracker.RecordSource. If cursor is too old or predates a restart, it returns all of this
// server's stored records.
func (m *Mirror) RecordsSince(cursor uint64) (records iter.Seq[tracker.Record], next uint64) {
	requestedAt := time.Now()
	keys, next, ok := m.cache.journal.since(cursor)
	if !ok {
		keys = m.cache.storedKeys(tagRecord, manifestRecord, blobRecord)
	}

	read := m.cache.stored
	if cursor == 0 {
		keys = append(keys, m.cache.copies.keys()...)
		read = m.cache.copiedOrStored
	}

	return func(yield func(tracker.Record) bool) {
		for _, k := range keys {
			e, ok := read(k)
			if !ok || e.undated || !m.isCopied(k) {
				continue
			}

			response := e.forPeer()
			response.Age = max(0, requestedAt.Sub(e.At))
			if !yield(tracker.Record{Query: k.query(), Response: response}) {
				return
			}
		}
	}, next
}

// KeepCopy caches another server's record in memory for use during an outage. The record's age is relative to
// requestedAt.
func (m *Mirror) KeepCopy(r tracker.Record, requestedAt time.Time) {
	if k, err := keyOf(r.Query); err == nil && m.isCopied(k) {
		m.cache.setCopy(k, entryFromPeer(r.Response, requestedAt))
	}
}

func (m *Mirror) isCopied(k cacheKey) bool { return !k.isList() && !m.cfg.IsHosted(k.repo) }

// supersedes reports whether an entry copied from another server should replace the current entry for k. The copy must
// be newer. An equivalent copy never replaces a fresh repository link, because copies are stored as expired and would
// force an unnecessary upstream request.
func supersedes(k cacheKey, copied, known entry) bool {
	if !isNewerCopy(copied, known) || isDuplicate(copied, known) {
		return false
	}
	needsCreds := known.Private && !known.Shared && !isFromWarm(k, known)
	if needsCreds && copied.isAnonymousRejection() {
		return false
	}
	isFreshLink := k.isRepoLink() && !known.Gone && !known.Expired && time.Since(known.At) < maxEntryTTL
	return !isFreshLink || !copied.agreesWith(known)
}

// isNewerCopy reports whether the copied entry is newer than the current entry. If the current entry is undated, a copy
// is assumed to be newer if it is a rejection, or if it is recent and has a different digest.
func isNewerCopy(copied, known entry) bool {
	switch {
	case known.undated && !known.Gone && copied.Gone:
		return true
	case copied.Digest != known.Digest:
		return copied.At.After(known.effectiveTime())
	}
	return copied.At.After(known.At)
}

// isDuplicate reports whether a and b are the same upstream response, recorded by two servers.
func isDuplicate(a, b entry) bool {
	return a.Digest == b.Digest && a.agreesWith(b) && a.At.Sub(b.At).Abs() < duplicateWindow
}

// A copyTable holds the entries that this server has copied from others. The zero value is empty.
type copyTable struct {
	mu      sync.Mutex
	entries map[cacheKey]*entry
}

func (t *copyTable) get(k cacheKey) (entry, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.entries[k]; e != nil {
		return *e, true
	}
	return entry{}, false
}

func (t *copyTable) set(k cacheKey, e entry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.entries == nil {
		t.entries = map[cacheKey]*entry{}
	}
	t.entries[k] = &e
	if len(t.entries) > maxCopies {
		t.dropOldest(maxCopies / 10) // evict in batches to amortize the sort
	}
}

// dropOldest removes the n oldest entries. The caller holds mu.
func (t *copyTable) dropOldest(n int) {
	times := make([]int64, 0, len(t.entries))
	for _, e := range t.entries {
		times = append(times, e.At.UnixNano())
	}
	slices.Sort(times)

	limit := times[n-1]
	for k, e := range t.entries {
		if n > 0 && e.At.UnixNano() <= limit {
			delete(t.entries, k)
			n--
		}
	}
}

func (t *copyTable) remove(k cacheKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.entries, k)
}

func (t *copyTable) keys() []cacheKey {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.entries))
}

// A journal lists the keys that a server has recently written, so that other servers can copy the entries. Recording
// starts when the journal is first read.
type journal struct {
	mu    sync.Mutex
	first uint64 // cursor before keys[0]; randomized to invalidate cursors after a restart
	keys  []cacheKey
}

func (j *journal) add(k cacheKey) {
	j.mu.Lock()
	defer j.mu.Unlock()

	if j.first == 0 {
		return
	}

	if len(j.keys) == maxJournal {
		j.keys = j.keys[1:]
		j.first++
	}
	j.keys = append(j.keys, k)
}

// since returns the distinct keys that were written after cursor, and the next cursor. ok is false if the journal does
// not reach back to cursor.
func (j *journal) since(cursor uint64) (keys []cacheKey, next uint64, ok bool) {
	j.mu.Lock()
	defer j.mu.Unlock()

	if j.first == 0 {
		j.first = 1 + rand.Uint64N(1<<63)
	}

	next = j.first + uint64(len(j.keys))
	if cursor < j.first || cursor > next {
		return nil, next, false
	}

	distinct := map[cacheKey]bool{}
	for _, k := range j.keys[cursor-j.first:] {
		distinct[k] = true
	}
	return slices.Collect(maps.Keys(distinct)), next, true
}
