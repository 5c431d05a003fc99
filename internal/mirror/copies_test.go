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

func TestACopyCountsOnlyWhileItIsNewer(t *testing.T) {
	c, k := newCopyingMirror(t).cache, tagKey("latest")
	want := func(when string, e entry, expired bool) {
		t.Helper()
		if got, _ := c.get(k); got.Digest != e.Digest || got.Expired != expired {
			t.Errorf("get after %s = %+v; want %s, expired: %v", when, got, e.Digest, expired)
		}
	}
	own := entryOf("own", time.Hour)
	moved := entryOf("moved", time.Minute)
	latest := entryOf("latest", time.Second)
	c.set(k, own)
	c.setCopy(k, entry{Digest: moved.Digest, At: own.At})
	want("a copy of the same age", own, false)
	echo := own
	echo.At = own.At.Add(time.Millisecond)
	c.setCopy(k, echo)
	want("an echo", own, false)
	c.setCopy(k, moved)
	want("a newer copy", moved, true)
	c.set(k, latest)
	want("a write", latest, false)
	c.setCopy(k, entryOf("removed", 0))
	c.remove(k)
	want("a removal", entry{}, false)
}

// P10.
func TestAServerSendsEachRecordOnceAndCopiesOnlyAtFirst(t *testing.T) {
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
	m.cache = newEntryCache(m.cache.store, m.cache.log) // a restart
	want(cursor, "new", "own")
}

// P4.
func TestAFullTableDropsTheOldestCopies(t *testing.T) {
	var table copyTable
	for age := range maxCopies + 1 {
		table.set(cacheKey{n: age}, entry{At: time.Unix(int64(-age), 0)})
	}
	_, hasNewest := table.get(cacheKey{n: 0})
	_, hasOldest := table.get(cacheKey{n: maxCopies})
	if size := len(table.keys()); size > 100_000 || !hasNewest || hasOldest {
		t.Errorf("%d copies, the newest: %v, the oldest: %v; want at most 100,000, true, false",
			size, hasNewest, hasOldest)
	}
}

// P16, P17.
func TestACopyThatAddsNothingHidesNoEntry(t *testing.T) {
	tag, private := tagKey("latest"), entryOf("1", time.Minute)
	private.Private = true
	private.MediaType = oci.MediaTypeOCIManifest
	if supersedes(tag, goneEntry(rejectedAnonymous, time.Now()), private) {
		t.Error("the refusal of an anonymous client hides a private tag")
	}
	if supersedes(digestKey(tag.repo, private.Digest), entryOf("1", 0), entryOf("1", 30*time.Minute)) {
		t.Error("an equal repository link hides a fresh one")
	}
}

// P6, P15.
func TestAUsedBlobLinkIsPersistedButNotJournaled(t *testing.T) {
	m, e := newTestMirror(t), entryOf("layer", time.Minute)
	e.Private = true
	link, tag := blobKey(testRepo, e.Digest), tagKey("latest")
	_, cursor := m.RecordsSince(0)
	for _, k := range []cacheKey{link, tag} {
		m.cache.setCopy(k, e)
		m.names.cached(k, withCredentials)
	}
	for _, k := range []cacheKey{link, privateBlobKey(e.Digest)} {
		if got, _ := m.cache.stored(k); !got.Private || !got.At.Equal(e.At) {
			t.Errorf("stored(%s) = %+v; want a private entry from %v", k, got, e.At)
		}
	}
	if got, ok := m.cache.stored(tag); ok {
		t.Errorf("stored(%s) = %+v; want no record", tag, got)
	}
	if _, next := m.RecordsSince(cursor); next != cursor {
		t.Errorf("the journal has %d new keys; want none", next-cursor)
	}

	m.store.DropRecord(link.record())
	m.names.cached(link, withCredentials)
	if !m.store.HasRecord(link.record()) {
		t.Error("an evicted record is missing after its link was used; want it to be stored again")
	}
}

func TestPersistingACopyNeverUndoesAConcurrentRemoval(t *testing.T) {
	c, e := newCopyingMirror(t).cache, entryOf("layer", time.Minute)
	k := blobKey(testRepo, e.Digest)
	for range 5000 {
		c.setCopy(k, e)
		var group sync.WaitGroup
		group.Go(func() { c.remove(k) })
		group.Go(func() { c.persistBlobLink(k) })
		group.Wait()
		if got, ok := c.get(k); ok {
			t.Fatalf("get after remove = %+v; want no entry", got)
		}
	}
}

// P16.
func TestAFutureDatedRecordIsNeitherSentNorRedated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, future := newCopyingMirror(t), entryOf("1", -time.Hour)
		served, denied := tagKey("served"), tagKey("denied")
		m.cache.write(served, future)
		m.cache.write(denied, future)
		m.cache = newEntryCache(m.cache.store, m.cache.log) // a restart

		m.cache.setCopy(served, entryOf("older", 24*time.Hour))
		e, _ := m.cache.get(served)
		if age := e.forPeer().Age; e.Digest != future.Digest || age > 0 {
			t.Errorf("get after a day-old copy = %+v with age %v; want %s with age 0", e, age, future.Digest)
		}
		e.retryAt = time.Now().Add(retryAfter) // as in an outage
		m.cache.set(served, e)
		if got, _ := m.cache.get(served); !got.isStale() {
			t.Errorf("get after a failed refresh = %+v; want an entry with a backoff", got)
		}
		records, _ := m.RecordsSince(0)
		for r := range records {
			t.Errorf("RecordsSince(0) includes %+v; want no records", r)
		}

		m.cache.setCopy(denied, goneEntry(rejectedAnonymous, time.Now().Add(-time.Minute)))
		if got, _ := m.cache.get(denied); !got.Gone {
			t.Errorf("get after a copied denial = %+v; want the denial", got)
		}

		time.Sleep(2 * time.Hour)
		if got, _ := m.cache.get(served); got.Digest != future.Digest || !got.At.Equal(future.At) {
			t.Errorf("get after the clock has caught up = %+v; want %+v", got, future)
		}
	})
}

// P16.
func TestACopyHidesAFutureDatedRecordUnlessTheCorrectedClockShowsItToBeOlder(t *testing.T) {
	for trueAge, want := range map[time.Duration]string{time.Minute: "own", 30 * time.Minute: "copy"} {
		c, k := newCopyingMirror(t).cache, tagKey("latest")
		disk := newEntryCache(c.store, c.log)
		disk.write(k, entryOf("own", trueAge-time.Hour))
		c.setCopy(k, entryOf("copy", 10*time.Minute))
		if got, _ := c.get(k); got.Digest != entryOf("copy", 0).Digest {
			t.Errorf("get before the correction = %+v; want the copy", got)
		}
		disk.write(k, entryOf("own", trueAge)) // has the same effect as correcting the clock
		if got, _ := c.get(k); got.Digest != entryOf(want, 0).Digest {
			t.Errorf("get with an own record that is %v old = %+v; want %q", trueAge, got, want)
		}
	}
}
