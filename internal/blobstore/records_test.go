package blobstore_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestRecordsSurviveARestartAndExpire(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	if err := errors.Join(
		s.PutRecord("tag", "nginx:1", []byte("sha256:1"), time.Time{}),
		s.PutRecord("tag", "nginx:1", []byte("sha256:2"), time.Time{}),
		s.PutRecord("tag", "old", []byte("x"), time.Now().Add(-time.Second)),
		s.PutRecord("tags", "empty", nil, time.Now().Add(time.Hour)),
	); err != nil {
		t.Fatal(err)
	}
	check := func(when string) {
		t.Helper()
		got, stored, err := s.Record("tag", "nginx:1")
		if err != nil || string(got) != "sha256:2" || time.Since(stored) > time.Minute {
			t.Errorf("%s: Record = %q, %v, %v; want the last value", when, got, stored, err)
		}
		if _, _, err := s.Record("tag", "old"); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("%s: expired Record = %v; want oci.ErrNotFound", when, err)
		}
		if got, _, err := s.Record("tags", "empty"); err != nil || len(got) != 0 {
			t.Errorf("%s: empty Record = %q, %v; want it", when, got, err)
		}
	}
	check("at once")
	_ = s.Close()
	s = openDir(t, dir, nil)
	check("after a restart")
	s.DropRecord("tag", "nginx:1")
	if _, _, err := s.Record("tag", "nginx:1"); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Record after DropRecord = %v; want oci.ErrNotFound", err)
	}
}

func TestRecordsAreBounded(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxRecords, c.MaxRecordBytes = 100, 10_000 })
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
		t.Errorf("%d records left, the last one: %v; want 80 to 100 with the last", left, err)
	}
	if err := s.PutRecord("tag", "large", make([]byte, 9000), time.Time{}); !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("PutRecord of a large value = %v; want oci.ErrTooLarge", err)
	}
}

func TestAFloodOfOneKindOfRecordsDeletesNoOthers(t *testing.T) {
	for _, size := range []int{1, 3000} { // too many records, and too many bytes
		s := openStore(t, func(c *blobstore.Config) { c.MaxRecords, c.MaxRecordBytes = 100, 10_000 })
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
			t.Errorf("%d tags are left after many lists of %d bytes; want 20", left, size)
		}
	}
}

func TestDroppedRecordsStayGoneAfterARestart(t *testing.T) {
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

// P15.
func TestRecordsOfKeptAndStoredBlobsHaveTheirOwnShares(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxRecords = 20 })
	kept, stored := oci.FromBytes(oci.SHA256, []byte("kept")), oci.FromBytes(oci.SHA256, []byte("stored"))
	s.Keep(map[oci.Digest]int64{kept: 4})
	if err := s.Put(t.Context(), stored, []byte("stored"), blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}
	put := func(kind, key string) {
		if err := s.PutRecord(kind, key, nil, time.Time{}); err != nil {
			t.Fatal(err)
		}
	}
	want := func(d oci.Digest, exists bool, after string) {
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
	want(stored, true, "many unrelated records")
	for i := range 100 {
		put("blob", fmt.Sprintf("app%d@%s", i, stored))
	}
	want(stored, false, "many records of stored blobs")
	want(kept, true, "many records of stored blobs")
}
