package mirror

import (
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/cache/blobstore"
	"github.com/pullonce/pullonce/internal/cache/oci"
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
	own, moved, latest := entryOf("own", time.Hour), entryOf("moved", time.Minute), entryOf("latest", time.Second)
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
	m.cache.set(tagKey("typo"), goneEntry(refusedWithoutLogin, time.Now()))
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
	private.Private, private.MediaType = true, oci.MediaTypeOCIManifest
	if supersedes(tag, goneEntry(refusedWithoutLogin, time.Now()), private) {
		t.Error("the refusal of an anonymous client hides a private tag")
	}
	if supersedes(digestKey(tag.repo, private.Digest), entryOf("1", 0), entryOf("1", 30*time.Minute)) {
		t.Error("an equal repository link hides a fresh one")
	}
}
