package blobstore_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// storeHosted stores a hosted blob of three pieces in a new directory, and closes the store.
func storeHosted(t *testing.T) (dir string, data []byte, d oci.Digest) {
	t.Helper()
	dir = t.TempDir()
	data = blobstoretest.Data(1, 2*mebi+5)
	d = blobstoretest.Digest(data)
	s := openDir(t, dir, nil)
	if err := errors.Join(s.Put(t.Context(), d, data, pushed), s.Close()); err != nil {
		t.Fatal(err)
	}
	return dir, data, d
}

func wantHosted(t *testing.T, s *blobstore.Store, data []byte) {
	t.Helper()
	d := blobstoretest.Digest(data)
	if info, err := s.Stat(d); err != nil || !info.Hosted {
		t.Fatalf("Stat = %+v, %v; want a hosted blob", info, err)
	}
	wantBlob(t, s, d, data)
}

// Errors make a hosted blob appear missing for as long as they last, but do not destroy it (P5, P18).
func TestQuarantineEndsWithDiskErrors(t *testing.T) {
	for _, op := range []string{"read", "open"} {
		synctest.Test(t, func(t *testing.T) {
			dir, data, d := storeHosted(t)
			bad := &fault{err: syscall.EIO, ops: op, path: d.Hex()}
			s := openFaulty(t, bad, func(c *blobstore.Config) { c.Dir = dir })
			defer runStore(t, s)()

			time.Sleep(time.Minute)
			if _, err := s.Stat(d); !errors.Is(err, oci.ErrNotFound) {
				t.Errorf("Stat while %s fails = %v; want ErrNotFound, so that the blob is fetched again", op, err)
			}

			bad.disabled.Store(true)
			time.Sleep(time.Minute)
			wantHosted(t, s, data)
		})
	}
}

// Without its metadata, a hosted blob would count as cached, and could be evicted (P5, P18).
func TestQuarantineWhileMetadataIsUnreadable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, data, d := storeHosted(t)
		restore := blockMetadata(t, dir, d)

		s := openDir(t, dir, func(c *blobstore.Config) { c.MaxBytes = mebi })
		defer runStore(t, s)()
		time.Sleep(time.Minute)
		synctest.Wait() // keeps the store from looking for the file between the next two steps

		if err := s.DeleteCached(d); err != nil {
			t.Fatal(err)
		}
		restore()
		time.Sleep(time.Minute)
		wantHosted(t, s, data)
	})
}

// A failed attempt to replace a quarantined blob must not remove its metadata, which marks it as hosted (P5).
func TestQuarantineSurvivesFailedReplacement(t *testing.T) {
	dir, data, d := storeHosted(t)
	s, err := blobstore.OpenFaulty(blobstore.Default(dir), testLogger(t), func(op, name string) error {
		if (op == "open" || op == "rename") && strings.HasSuffix(name, d.Hex()) {
			return syscall.EACCES
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
		t.Fatalf("Open = %v; want ErrNotFound", err)
	}
	if err := s.Put(t.Context(), d, data, pushed); !errors.Is(err, blobstore.ErrNotStored) {
		t.Fatalf("Put while the rename fails = %v; want ErrNotStored", err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	wantHosted(t, openDir(t, dir, nil), data)
}

// blockMetadata makes the metadata file of d unreadable until restore is called.
func blockMetadata(t *testing.T, dir string, d oci.Digest) (restore func()) {
	t.Helper()
	file := metadataFile(dir, d)
	if err := errors.Join(os.Rename(file, file+".saved"), os.Mkdir(file, 0o700)); err != nil {
		t.Fatal(err)
	}
	return func() {
		if err := errors.Join(os.Remove(file), os.Rename(file+".saved", file)); err != nil {
			t.Fatal(err)
		}
	}
}

// A cached copy that replaces a blob with unreadable metadata must not clear the hosted flag.
func TestQuarantineKeepsHostedFlagWhenReplaced(t *testing.T) {
	for name, staysUnreadable := range map[string]bool{"readable again": false, "still unreadable": true} {
		t.Run(name, func(t *testing.T) {
			dir, data, d := storeHosted(t)
			restore := blockMetadata(t, dir, d)
			s := openDir(t, dir, nil)

			restore()
			var cached blobstore.Origin
			if staysUnreadable {
				cached.Repository = pushed.Repository // the old links are unknown

				// Unlike a directory, a link to itself can be replaced.
				file := metadataFile(dir, d)
				if err := errors.Join(os.Remove(file), os.Symlink(filepath.Base(file), file)); err != nil {
					t.Fatal(err)
				}
			}

			if err := errors.Join(s.Put(t.Context(), d, data, cached), s.Close()); err != nil {
				t.Fatal(err)
			}
			wantHosted(t, openDir(t, dir, nil), data)
		})
	}
}

func TestQuarantineAfterStatErrorAtStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, data, d := storeHosted(t)
		s := openDir(t, dir, nil)

		blobstore.LoadWithStatError(s, d, syscall.EIO)
		if !s.IsQuarantined(d) {
			t.Error("IsQuarantined after a stat error = false; want true")
		}

		defer runStore(t, s)()
		time.Sleep(time.Minute)
		wantHosted(t, s, data)
	})
}

func TestEvictBlobWithUnreadableMetadata(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		data := blobstoretest.Data(1, 2*mebi)
		d := blobstoretest.Digest(data)
		s := openDir(t, dir, nil)
		if err := errors.Join(s.Put(t.Context(), d, data, blobstore.Origin{}), s.Close()); err != nil {
			t.Fatal(err)
		}
		blockMetadata(t, dir, d)

		s = openDir(t, dir, func(c *blobstore.Config) {
			c.CacheOnly = true
			c.MaxBytes = 2 * mebi
		})
		other := blobstoretest.Data(2, mebi)
		if err := s.Put(t.Context(), blobstoretest.Digest(other), other, blobstore.Origin{}); err != nil {
			t.Fatal(err)
		}

		if _, err := os.Stat(strings.TrimSuffix(metadataFile(dir, d), ".meta")); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("Stat of the blob's file after the cache has filled = %v; want ErrNotExist", err)
		}
	})
}
