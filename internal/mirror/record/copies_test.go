package record

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// An entry copied from another server is used only while it is newer than the local entry.
func TestCopiedEntryOverridesOnlyOlderLocalEntry(t *testing.T) {
	c := newCache(t, true)
	k := tagKey("latest")
	want := func(when string, e Entry, expired bool) {
		t.Helper()
		if got, _ := c.Get(k); got.Digest != e.Digest || got.expired != expired {
			t.Errorf("cached entry after %s = %+v; want digest %s and Expired = %v", when, got, e.Digest, expired)
		}
	}

	own := entryOf("own", time.Hour)
	moved := entryOf("moved", time.Minute)
	latest := entryOf("latest", time.Second)
	own = c.Set(k, own)

	c.SetCopy(k, NewFound(moved.Content, Access{}, own.at))
	want("copying an entry of the same age", own, false)

	duplicate := own
	duplicate.at = own.at.Add(time.Millisecond)
	c.SetCopy(k, duplicate)
	want("copying a duplicate of the local entry", own, false)

	c.SetCopy(k, moved)
	want("copying a newer entry", moved, true)

	c.Set(k, latest)
	want("writing a newer local entry", latest, false)

	c.SetCopy(k, entryOf("removed", 0))
	c.Remove(k)
	want("removing the entry", Entry{}, false)
}

// RecordsSince returns each of a server's own cache records only once, unless the caller's cursor is no longer valid.
// It includes records copied from other servers only when it returns all records (P10).
func TestRecordsSinceReturnsOnlyNewRecords(t *testing.T) {
	c := newCache(t, true)
	want := func(cursor uint64, tags ...string) uint64 {
		t.Helper()
		records, next := c.RecordsSince(cursor)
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
	c.Set(tagKey("own"), e)
	c.SetCopy(tagKey("copy"), e)
	cursor := want(0, "copy", "own")

	c.SetCopy(tagKey("later-copy"), e)
	c.Set(BlobKey(oci.Repository{Upstream: "farm.internal", Path: "app"}, e.Digest), e)
	c.Set(ReferrersKey(tagKey("own").Repo, e.Digest, ""), e)
	c.Set(tagKey("typo"), NewDenied(time.Now()))
	c.Set(tagKey("new"), e)
	cursor = want(cursor, "new")
	want(cursor)

	for range maxJournal + 1 {
		c.journal.add(tagKey("new"))
	}
	cursor = want(cursor, "copy", "later-copy", "new", "own")

	c = NewCache(c.cfg, c.store, c.log) // simulate a restart
	want(cursor, "copy", "later-copy", "new", "own")
}

// An entry copied from another server does not replace a local entry unless it adds information (P16, P17).
func TestCopiedEntryIsIgnoredIfRedundant(t *testing.T) {
	tag := tagKey("latest")
	private := entryOf("1", time.Minute)
	private.access.Private = true
	private.MediaType = oci.MediaTypeOCIManifest

	if supersedes(NewDenied(time.Now()), private) {
		t.Error("copied rejection of an anonymous request replaced a private tag's entry; want the entry kept")
	}

	c := newCache(t, true)
	link := DigestKey(tag.Repo, private.Digest)
	own := c.Set(link, entryOf("1", 30*time.Minute))
	copied := stamped("1", 0, 0)
	c.SetCopy(link, copied)
	if got, _ := c.Get(link); got.expired || !got.at.Equal(own.at) || got.stamp != copied.stamp {
		t.Errorf("fresh link after copying an equivalent link = %+v; want %+v with stamp %d", got, own, copied.stamp)
	}
}

// Saving a cache entry that was copied from another server must not bring it back if it is being removed concurrently.
func TestCopiedBlobLinkIsNotSavedAfterRemoval(t *testing.T) {
	c := newCache(t, true)
	e := entryOf("layer", time.Minute)
	k := BlobKey(testRepo, e.Digest)

	for range 5000 {
		e.stamp += 2
		c.SetCopy(k, e)
		c.store.DropRecord(k.Record())
		var group sync.WaitGroup
		group.Go(func() { c.Remove(k) })
		group.Go(func() { c.PersistBlobLink(k) })
		group.Wait()

		if got, _ := c.Get(k); got.kind != Removed {
			t.Fatalf("cached entry after a concurrent save and removal = %+v; want a removal mark", got)
		}
	}
}
