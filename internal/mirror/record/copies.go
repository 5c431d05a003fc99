package record

import (
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/transfer/tracker"
)

const maxJournal = 16_384

// RecordsSince returns the records that other servers must copy, and the next cursor. If cursor is too old or
// predates a restart, it returns all of this server's stored records.
func (c *Cache) RecordsSince(cursor uint64) (records iter.Seq[tracker.Record], next uint64) {
	requestedAt := time.Now()
	keys, next, ok := c.journal.since(cursor)
	if !ok {
		keys = c.StoredKeys(tagRecord, ManifestRecord, BlobRecord)
	}

	return func(yield func(tracker.Record) bool) {
		for _, k := range keys {
			e, ok := c.stored(k)
			if !ok || !c.isCopied(k) {
				continue
			}

			response := e.ForPeer()
			response.Age = max(0, requestedAt.Sub(e.at))
			if !yield(tracker.Record{Query: k.Query(), Response: response}) {
				return
			}
		}
	}, next
}

// KeepCopy stores another server's record for use during an outage. The record's age is relative to requestedAt.
func (c *Cache) KeepCopy(r tracker.Record, requestedAt time.Time) {
	c.copying.Lock()
	defer c.copying.Unlock()
	if k, err := KeyOf(r.Query); err == nil && c.isCopied(k) {
		c.SetCopy(k, FromPeer(k, r.Response, requestedAt))
	}
}

// PauseCopies delays other servers' records until resume is called. Call it before removing an image. Otherwise, this
// server could copy a link that a faster server has just kept for another image, and override it with a removal mark.
func (c *Cache) PauseCopies() (resume func()) {
	c.copying.Lock()
	return c.copying.Unlock
}

func (c *Cache) isCopied(k Key) bool { return !k.IsList() && !c.cfg.IsHosted(k.Repo) }

// SetCopy stores an entry from another server as expired, if it supersedes the current entry for k.
func (c *Cache) SetCopy(k Key, e Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()

	known, _ := c.Get(k)
	if !supersedes(e, known) {
		return
	}

	e = e.expire()
	isFreshLink := k.IsRepoLink() && !known.IsGone() && !known.expired && time.Since(known.at) < MaxTTL
	if isFreshLink && e.AgreesWith(known) { // adopt only the stamp, to avoid an unnecessary upstream request
		e = known.withStamp(max(known.stamp, e.stamp))
	}

	// A wrong clock can make either time too late, which would let the copy displace newer records.
	c.write(k, e, slices.MinFunc([]time.Time{e.at, e.StampTime()}, time.Time.Compare))
}

// supersedes reports whether an entry copied from another server should replace the known entry.
func supersedes(copied, known Entry) bool {
	needsCreds := known.IsPrivate() && !known.access.Shared && known.kind != Warmed
	appliesToAll := known.kind == Withdrawn || known.kind == Pinned
	if (needsCreds || appliesToAll) && copied.IsAnonymousRejection() {
		return false
	}
	return copied.Compare(known) > 0 && !copied.isSameRecord(known)
}

// A journal lists the keys that a server has recently written, so that other servers can copy the entries. Recording
// starts when the journal is first read.
type journal struct {
	mu    sync.Mutex
	first uint64 // cursor before keys[0]; randomized to invalidate cursors after a restart
	keys  []Key
}

func (j *journal) add(k Key) {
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
func (j *journal) since(cursor uint64) (keys []Key, next uint64, ok bool) {
	j.mu.Lock()
	defer j.mu.Unlock()

	if j.first == 0 {
		j.first = 1 + rand.Uint64N(1<<63)
	}

	next = j.first + uint64(len(j.keys))
	if cursor < j.first || cursor > next {
		return nil, next, false
	}

	distinct := map[Key]bool{}
	for _, k := range j.keys[cursor-j.first:] {
		distinct[k] = true
	}
	return slices.Collect(maps.Keys(distinct)), next, true
}
