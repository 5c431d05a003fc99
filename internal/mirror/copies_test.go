package mirror

import (
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func newCopyingMirror(t *testing.T) *Mirror {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	return &Mirror{cfg: Config{HostedPrefix: "farm.internal"}, cache: newEntryCache(store, log)}
}

func tagKey(tag string) cacheKey {
	return manifestKey(oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, oci.Reference{Tag: tag}, nil)
}

// An entry copied from another server is used only while it is newer than the local entry.
func TestCopiedEntryOverridesOnlyOlderLocalEntry(t *testing.T) {
	c := newCopyingMirror(t).cache
	k := tagKey("latest")
	want := func(when string, e entry, expired bool) {
		t.Helper()
		if got, _ := c.get(k); got.Digest != e.Digest || got.Expired != expired {
			t.Errorf("cached entry after %s = %+v; want digest %s and Expired = %v", when, got, e.Digest, expired)
		}
	}

	own := entryOf("own", time.Hour)
	moved := entryOf("moved", time.Minute)
	latest := entryOf("latest", time.Second)
	c.set(k, own)

	c.setCopy(k, entry{Digest: moved.Digest, At: own.At})
	want("copying an entry of the same age", own, false)

	duplicate := own
	duplicate.At = own.At.Add(time.Millisecond)
	c.setCopy(k, duplicate)
	want("copying a duplicate of the local entry", own, false)

	c.setCopy(k, moved)
	want("copying a newer entry", moved, true)

	c.set(k, latest)
	want("writing a newer local entry", latest, false)

	c.setCopy(k, entryOf("removed", 0))
	c.remove(k)
	want("removing the entry", entry{}, false)
}

// RecordsSince returns each of a server's own cache records only once, unless the caller's cursor is no longer valid.
// It includes records copied from other servers only in the initial sync (P10).
func TestRecordsSinceReturnsOnlyNewRecords(t *testing.T) {
	m := newCopyingMirror(t)
	want := func(cursor uint64, tags ...string) uint64 {
		t.Helper()
		records, next := m.RecordsSince(cursor)
		var got []string
		for r := range records {
			got = append(got, r.Query.Reference.Tag)
		}
		if slices.Sort(got); !slices.Equal(got, tags) {
			t.Errorf("RecordsSince(%d) = %q; want %q", cursor, got, tags)
		}
		return next
	}

	e := entryOf("1", time.Minute)
	m.cache.set(tagKey("own"), e)
	m.cache.setCopy(tagKey("copy"), e)
	cursor := want(0, "copy", "own")

	m.cache.setCopy(tagKey("later-copy"), e)
	m.cache.set(blobKey(oci.Repository{Upstream: "farm.internal", Path: "app"}, e.Digest), e)
	m.cache.set(referrersKey(tagKey("own").repo, e.Digest, ""), e)
	m.cache.set(tagKey("typo"), goneEntry(rejectedAnonymous, time.Now()))
	m.cache.set(tagKey("new"), e)
	cursor = want(cursor, "new")
	want(cursor)

	for range maxJournal + 1 {
		m.cache.journal.add(tagKey("new"))
	}
	cursor = want(cursor, "new", "own")

	m.cache = newEntryCache(m.cache.store, m.cache.log) // simulate a restart
	want(cursor, "new", "own")
}

// The number of entries copied from other servers is bounded, and the oldest entries are evicted first (P4).
func TestCopiedEntriesAreEvictedOldestFirst(t *testing.T) {
	var table copyTable
	for age := range maxCopies + 1 {
		table.set(cacheKey{n: age}, entry{At: time.Unix(int64(-age), 0)})
	}

	_, hasNewest := table.get(cacheKey{n: 0})
	_, hasOldest := table.get(cacheKey{n: maxCopies})
	if size := len(table.keys()); size > 100_000 || !hasNewest || hasOldest {
		t.Errorf("table has %d entries, newest kept = %v, oldest kept = %v; want at most 100000, true, false",
			size, hasNewest, hasOldest)
	}
}

// An entry copied from another server does not replace a local entry unless it adds information (P16, P17).
func TestCopiedEntryIsIgnoredIfRedundant(t *testing.T) {
	tag := tagKey("latest")
	private := entryOf("1", time.Minute)
	private.Private = true
	private.MediaType = oci.MediaTypeOCIManifest

	if supersedes(tag, goneEntry(rejectedAnonymous, time.Now()), private) {
		t.Error("copied rejection of an anonymous request replaced a private tag's entry; want the entry kept")
	}
	if supersedes(digestKey(tag.repo, private.Digest), entryOf("1", 0), entryOf("1", 30*time.Minute)) {
		t.Error("copied entry replaced a fresh local entry for the same digest; want the local entry kept")
	}
}

// A blob link records that a repository contains a blob. A link copied from another server is written to disk when it
// is used, so that it survives a restart, but it is not sent back to other servers (P6, P15).
func TestCopiedBlobLinkIsSavedOnUseButNotResent(t *testing.T) {
	m := newTestMirror(t)
	e := entryOf("layer", time.Minute)
	e.Private = true
	link, tag := blobKey(testRepo, e.Digest), tagKey("latest")
	_, cursor := m.RecordsSince(0)

	for _, k := range []cacheKey{link, tag} {
		m.cache.setCopy(k, e)
		m.names.cached(k, withCredentials)
	}

	for _, k := range []cacheKey{link, privateBlobKey(e.Digest)} {
		if got, _ := m.cache.stored(k); !got.Private || !got.At.Equal(e.At) {
			t.Errorf("record on disk for %s = %+v; want a private entry with timestamp %v", k, got, e.At)
		}
	}
	if got, ok := m.cache.stored(tag); ok {
		t.Errorf("record on disk for copied tag %s = %+v; want no record", tag, got)
	}
	if _, next := m.RecordsSince(cursor); next != cursor {
		t.Errorf("using copied entries queued %d records for other servers; want none", next-cursor)
	}

	m.store.DropRecord(link.record())
	m.names.cached(link, withCredentials)
	if !m.store.HasRecord(link.record()) {
		t.Error("evicted blob link is not on disk after it was used again; want it saved again")
	}
}

// Saving a cache entry that was copied from another server must not bring it back if it is being removed concurrently.
func TestCopiedBlobLinkIsNotSavedAfterRemoval(t *testing.T) {
	c := newCopyingMirror(t).cache
	e := entryOf("layer", time.Minute)
	k := blobKey(testRepo, e.Digest)

	for range 5000 {
		c.setCopy(k, e)
		var group sync.WaitGroup
		group.Go(func() { c.remove(k) })
		group.Go(func() { c.persistBlobLink(k) })
		group.Wait()

		if got, ok := c.get(k); ok {
			t.Fatalf("cached entry after a concurrent save and removal = %+v; want no entry", got)
		}
	}
}

// If the local clock is behind, stored records appear to be from the future. Such records keep their timestamps and
// are not sent to other servers (P16).
func TestFutureDatedRecordIsNotSharedOrRewritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newCopyingMirror(t)
		future := entryOf("1", -time.Hour)
		served, denied := tagKey("served"), tagKey("denied")
		m.cache.write(served, future)
		m.cache.write(denied, future)
		m.cache = newEntryCache(m.cache.store, m.cache.log) // simulate a restart

		m.cache.setCopy(served, entryOf("older", 24*time.Hour))
		e, _ := m.cache.get(served)
		if age := e.forPeer().Age; e.Digest != future.Digest || age > 0 {
			t.Errorf("cached entry after copying a day-old entry = %+v with age %v; want digest %s with age 0",
				e, age, future.Digest)
		}

		e.retryAt = time.Now().Add(retryAfter) // simulate a failed refresh during an outage
		m.cache.set(served, e)
		if got, _ := m.cache.get(served); !got.isStale() {
			t.Errorf("cached entry after a failed refresh = %+v; want a stale entry", got)
		}

		records, _ := m.RecordsSince(0)
		for r := range records {
			t.Errorf("RecordsSince(0) includes %+v; want no records", r)
		}

		m.cache.setCopy(denied, goneEntry(rejectedAnonymous, time.Now().Add(-time.Minute)))
		if got, _ := m.cache.get(denied); !got.Gone {
			t.Errorf("cached entry after copying an upstream rejection from another server = %+v; want Gone = true",
				got)
		}

		time.Sleep(2 * time.Hour)
		if got, _ := m.cache.get(served); got.Digest != future.Digest || !got.At.Equal(future.At) {
			t.Errorf("cached entry after the clock reached its timestamp = %+v; want %+v", got, future)
		}
	})
}

// An entry copied from another server overrides a local record with a future timestamp. Once the clock is corrected,
// the newer of the two is used (P16).
func TestFutureDatedRecordIsReevaluatedAfterClockFix(t *testing.T) {
	for trueAge, want := range map[time.Duration]string{time.Minute: "own", 30 * time.Minute: "copy"} {
		c := newCopyingMirror(t).cache
		k := tagKey("latest")
		disk := newEntryCache(c.store, c.log)
		disk.write(k, entryOf("own", trueAge-time.Hour))

		c.setCopy(k, entryOf("copy", 10*time.Minute))
		if got, _ := c.get(k); got.Digest != entryOf("copy", 0).Digest {
			t.Errorf("cached entry before the clock correction = %+v; want the entry copied from another server", got)
		}

		disk.write(k, entryOf("own", trueAge)) // simulate correcting the clock
		if got, _ := c.get(k); got.Digest != entryOf(want, 0).Digest {
			t.Errorf("after the clock correction, with a local record %v old: cached entry = %+v; want the %q entry",
				trueAge, got, want)
		}
	}
}
