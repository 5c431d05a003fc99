//go:build system

package blobstore_test

import (
	"bytes"
	"errors"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
	"github.com/pullonce/pullonce/test/needs"
)

// mountSmall mounts a 4 MiB tmpfs for the duration of the test.
func mountSmall(t *testing.T) (dir string) {
	t.Helper()
	needs.Root(t)
	dir = t.TempDir()
	needs.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=4m"))
	t.Cleanup(func() {
		if err := syscall.Unmount(dir, syscall.MNT_DETACH); err != nil {
			t.Errorf("unmount %s: %v", dir, err)
		}
	})
	return dir
}

// A full disk triggers eviction even if the cache has no size limit.
func TestSystemFullDiskTriggersEviction(t *testing.T) {
	s := openDir(t, mountSmall(t), nil)
	for k := range uint64(8) {
		data := blobstoretest.Data(k, mebi)
		blobstoretest.Commit(t, s, data)
		if err := s.Put(t.Context(), blobstoretest.Digest(data[:k]), data[:k], blobstore.Origin{}); err != nil {
			t.Errorf("Put of blob %d = %v; want nil", k, err)
		}
	}

	if got := s.Stats(); got.Evicted == 0 {
		t.Errorf("Stats = %+v; want at least one evicted blob", got)
	}
}

// When a real file system fills up, pulls fail with ErrNotStored and the store raises an alarm (P4).
func TestSystemFullDiskRejectsBlobs(t *testing.T) {
	dir := mountSmall(t)
	s, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()
	stop := runStore(t, s)
	defer stop()

	var pulls sync.WaitGroup
	for k := range uint64(4) {
		pulls.Go(func() {
			if err := pull(t, s, blobstoretest.Data(k, 6*mebi)); !errors.Is(err, blobstore.ErrNotStored) {
				t.Errorf("pull of blob %d on a full disk = %v; want ErrNotStored", k, err)
			}
		})
	}
	pulls.Wait()
	if u := s.Usage(); u.Alarm == "" {
		t.Errorf("Usage = %+v; want an alarm", u)
	}

	small := []byte("small")
	err = s.Put(t.Context(), blobstoretest.Digest(small), small, blobstore.Origin{})
	if err != nil && !errors.Is(err, blobstore.ErrNotStored) {
		t.Errorf("Put on a full disk = %v; want nil or ErrNotStored", err)
	}
}

// On a read-only file system, the store serves existing blobs, rejects new blobs and keeps new records in memory.
func TestSystemReadOnlyDiskServesExistingBlobs(t *testing.T) {
	dir := mountSmall(t)
	kept := blobstoretest.Data(1, mebi)
	s := openDir(t, dir, nil)
	blobstoretest.Commit(t, s, kept)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	if err := syscall.Mount("", dir, "", syscall.MS_REMOUNT|syscall.MS_RDONLY, ""); err != nil {
		t.Fatal(err)
	}
	s = openDir(t, dir, nil)
	if got, err := blobstoretest.Read(t, s, blobstoretest.Digest(kept)); err != nil || !bytes.Equal(got, kept) {
		t.Errorf("Read on a read-only disk = %d bytes, %v; want the original data", len(got), err)
	}

	if err := pull(t, s, blobstoretest.Data(2, mebi)); !errors.Is(err, blobstore.ErrNotStored) {
		t.Errorf("pull on a read-only disk = %v; want ErrNotStored", err)
	}
	err := s.AddRepoLink(oci.Repository{Upstream: "ghcr.io", Path: "org/app"}, blobstoretest.Digest(kept))
	if err != nil {
		t.Errorf("AddRepoLink on a read-only disk = %v; want nil", err)
	}
	if alarm := s.Usage().Alarm; alarm == "" {
		t.Error("Usage().Alarm is empty on a read-only disk; want an alarm")
	}

	if err := s.PutRecord("tag", "x", []byte("y"), time.Time{}); err != nil {
		t.Errorf("PutRecord on a read-only disk = %v; want nil", err)
	}
	if got, _, err := s.Record("tag", "x"); err != nil || string(got) != "y" {
		t.Errorf(`Record on a read-only disk = %q, %v; want "y", nil`, got, err)
	}
}
