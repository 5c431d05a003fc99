package blobstore_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestRecordsPersistAndExpire(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	err := errors.Join(
		s.PutRecord("tag", "nginx:1", []byte("sha256:1"), time.Time{}),
		s.PutRecord("tag", "nginx:1", []byte("sha256:2"), time.Time{}),
		s.PutRecord("tag", "old", []byte("x"), time.Now().Add(-time.Second)),
		s.PutRecord("tags", "empty", nil, time.Now().Add(time.Hour)),
	)
	if err != nil {
		t.Fatal(err)
	}

	check := func(when string) {
		t.Helper()
		got, stored, err := s.Record("tag", "nginx:1")
		if err != nil || string(got) != "sha256:2" || time.Since(stored) > time.Minute {
			t.Errorf("%s: record = %q, stored at %v (error: %v); want sha256:2, stored within the last minute",
				when, got, stored, err)
		}
		if _, _, err := s.Record("tag", "old"); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("%s: Record for an expired key = %v; want oci.ErrNotFound", when, err)
		}
		if got, _, err := s.Record("tags", "empty"); err != nil || len(got) != 0 {
			t.Errorf("%s: Record = %q, %v; want an empty value and no error", when, got, err)
		}
	}
	check("before restart")

	_ = s.Close()
	s = openDir(t, dir, nil)
	check("after restart")

	s.DropRecord("tag", "nginx:1")
	if _, _, err := s.Record("tag", "nginx:1"); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Record after DropRecord = %v; want oci.ErrNotFound", err)
	}
}

func TestRecordsRespectCountAndSizeLimits(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) {
		c.MaxRecords = 100
		c.MaxRecordBytes = 10_000
	})
	for k := range 1000 {
		if err := s.PutRecord("tag", fmt.Sprint(k), make([]byte, 50), time.Time{}); err != nil {
			t.Fatal(err)
		}
	}

	left := 0
	for k := range 1000 {
		if _, _, err := s.Record("tag", fmt.Sprint(k)); err == nil {
			left++
		}
	}
	if _, _, err := s.Record("tag", "999"); err != nil || left > 100 || left < 80 {
		t.Errorf("%d records remain (error reading the newest: %v); want 80 to 100 records, including the newest",
			left, err)
	}

	if err := s.PutRecord("tag", "large", make([]byte, 9000), time.Time{}); !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("PutRecord of a large value = %v; want oci.ErrTooLarge", err)
	}
}

func TestRecordsOfOneKindDoNotEvictOtherKinds(t *testing.T) {
	for _, size := range []int{1, 3000} { // small records exceed MaxRecords; large records exceed MaxRecordBytes
		s := openStore(t, func(c *blobstore.Config) {
			c.MaxRecords = 100
			c.MaxRecordBytes = 10_000
		})
		put := func(kind string, n, size int) {
			for k := range n {
				if err := s.PutRecord(kind, fmt.Sprint(k), make([]byte, size), time.Time{}); err != nil {
					t.Fatal(err)
				}
			}
		}

		put("tag", 20, 50)
		put("list", 300, size)
		if left := len(s.RecordKeys("tag")); left != 20 {
			t.Errorf("%d tag records remain after adding 300 records of another kind (%d bytes each); want all 20",
				left, size)
		}
	}
}

func TestRecordsStayDroppedAfterRestart(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	if err := errors.Join(s.PutRecord("tag", "nginx:1", []byte("sha256:1"), time.Time{}), s.Close()); err != nil {
		t.Fatal(err)
	}

	s = openDir(t, dir, nil)
	s.DropRecords()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	if _, _, err := openDir(t, dir, nil).Record("tag", "nginx:1"); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Record after DropRecords = %v; want %v", err, oci.ErrNotFound)
	}
}

// Records have three separate quotas: one for blobs protected by Store.Keep, one for other stored blobs, and one for
// everything else. Exceeding one quota must not evict records that count toward another (P15).
func TestRecordGroupsHaveSeparateQuotas(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxRecords = 20 })
	kept := oci.FromBytes(oci.SHA256, []byte("kept"))
	stored := oci.FromBytes(oci.SHA256, []byte("stored"))
	s.Keep(map[oci.Digest]int64{kept: 4})
	if err := s.Put(t.Context(), stored, []byte("stored"), blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}

	put := func(kind, key string) {
		if err := s.PutRecord(kind, key, nil, time.Time{}); err != nil {
			t.Fatal(err)
		}
	}
	checkRecord := func(d oci.Digest, exists bool, after string) {
		t.Helper()
		if got := s.HasRecord("blob", "app@"+d.String()); got != exists {
			t.Errorf("HasRecord(%s) after %s = %t; want %t", d, after, got, exists)
		}
	}

	put("blob", "app@"+kept.String())
	put("blob", "app@"+stored.String())
	for i := range 100 {
		put("tag", fmt.Sprint("app:", i))
		put("blob", "app@"+oci.FromBytes(oci.SHA256, []byte{byte(i)}).String())
	}
	checkRecord(stored, true, "adding unrelated records")

	for i := range 100 {
		put("blob", fmt.Sprintf("app%d@%s", i, stored))
	}
	checkRecord(stored, false, "adding records for a stored blob")
	checkRecord(kept, true, "adding records for a stored blob")
}

// Any client can create links to blobs that are not stored. They must not evict the records that decide what an outage
// serves (P16).
func TestRecordsOfPollsOutlastLinks(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxRecords = 20 })
	put := func(name string, i int) (key string) {
		key = name + "@" + oci.FromBytes(oci.SHA256, []byte{byte(i)}).String()
		if err := s.PutRecordAt("blob", key, nil, time.Unix(int64(i), 0), time.Time{}); err != nil {
			t.Fatal(err)
		}
		return key
	}

	keys := []string{put("pullonce.invalid/polls", 1), put("pullonce.invalid/api-roots", 2)}
	for i := range 100 {
		put("app", 3+i)
	}

	for _, key := range keys {
		if !s.HasRecord("blob", key) {
			t.Errorf("HasRecord(%s) after adding 100 links = false; want true", key)
		}
	}
}
