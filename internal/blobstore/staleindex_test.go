package blobstore_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// openWithVirtualFileTimes opens a store whose metadata files get their modification times from the synctest clock.
// Files written without a sleep in between share a timestamp, as they would within one file system clock tick. The
// timestamps lag by an hour to simulate clock skew on a file server.
func openWithVirtualFileTimes(t *testing.T, dir string) *blobstore.Store {
	t.Helper()
	s, err := blobstore.OpenFaulty(blobstore.Default(dir), testLogger(t), func(op, name string) error {
		if op != "rename" || filepath.Ext(name) != ".meta" {
			return nil
		}
		return os.Chtimes(filepath.Join(dir, name+disk.TempSuffix), time.Time{}, time.Now().Add(-time.Hour))
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func metadataFile(dir string, d oci.Digest) string {
	return filepath.Join(dir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex()+".meta")
}

func readFile(t *testing.T, name string) []byte {
	t.Helper()
	raw, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// A stale index must not undo a metadata change after a crash, even if the new metadata file has the same size and
// modification time as the old file (P5).
func TestIndexIgnoredIfMetadataChangedWithSameModTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		data := blobstoretest.Data(1, 1000)
		d := blobstoretest.Digest(data)
		index := filepath.Join(dir, "index.db")
		s := openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.Put(t.Context(), d, data, pushed), s.Close()); err != nil {
			t.Fatal(err)
		}
		oldIndex := readFile(t, index)
		oldSize := len(readFile(t, metadataFile(dir, d)))

		s = openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.SetHosted(d, false), s.Close(), os.WriteFile(index, oldIndex, 0o600)); err != nil {
			t.Fatal(err)
		}
		padded := fmt.Appendf(nil, "%-*s", oldSize, readFile(t, metadataFile(dir, d))) // JSON allows trailing spaces
		replaceFile(t, metadataFile(dir, d), padded)

		if openWithVirtualFileTimes(t, dir).Usage().Hosted != 0 {
			t.Error("blob is hosted after a crash; want SetHosted(false) to persist")
		}
	})
}

// replaceFile overwrites a file while preserving its modification time.
func replaceFile(t *testing.T, name string, content []byte) {
	t.Helper()
	info, err := os.Stat(name)
	if err == nil {
		err = errors.Join(os.WriteFile(name, content, 0o600), os.Chtimes(name, time.Time{}, info.ModTime()))
	}
	if err != nil {
		t.Fatal(err)
	}
}

// indexedBlob creates a store with one cached blob whose metadata is in the index. It closes the store, and returns the
// directory and the blob's digest.
func indexedBlob(t *testing.T) (string, oci.Digest) {
	t.Helper()
	dir := t.TempDir()
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	s := openWithVirtualFileTimes(t, dir)
	if err := s.Put(t.Context(), d, data, blobstore.Origin{Repository: nginx}); err != nil {
		t.Fatal(err)
	}

	time.Sleep(time.Minute)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	return dir, d
}

func TestIndexAvoidsMetadataReadsOnOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, d := indexedBlob(t)
		replaceFile(t, metadataFile(dir, d), make([]byte, len(readFile(t, metadataFile(dir, d)))))
		if !openWithVirtualFileTimes(t, dir).HasRepoLink(nginx, d) {
			t.Error("repository link is missing; want Open to load it from the index without reading the metadata file")
		}
	})
}

// If the store crashes before a metadata change reaches the index, the metadata file takes precedence (P5).
func TestIndexIgnoredIfMetadataFileChanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, d := indexedBlob(t)
		if err := openWithVirtualFileTimes(t, dir).SetHosted(d, true); err != nil {
			t.Fatal(err)
		}
		if info, err := afterCrash(t, dir).Stat(d); err != nil || !info.Hosted {
			t.Errorf("Stat after a crash = %+v, %v; want a hosted blob", info, err)
		}
	})
}

// If a metadata file is unreadable at startup, for example because of an I/O error, the index must not cache that
// result. The next startup reads the file again (P5).
func TestIndexDoesNotCacheUnreadableMetadata(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		data := blobstoretest.Data(1, 1000)
		d := blobstoretest.Digest(data)
		s := openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.Put(t.Context(), d, data, pushed), s.Close()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)

		content := readFile(t, metadataFile(dir, d))
		// Overwrite the file with zeros, because removing its permissions would have no effect when running as root.
		replaceFile(t, metadataFile(dir, d), make([]byte, len(content)))
		s = openWithVirtualFileTimes(t, dir)
		time.Sleep(time.Minute)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		replaceFile(t, metadataFile(dir, d), content)

		if info, err := openWithVirtualFileTimes(t, dir).Stat(d); err != nil || !info.Hosted {
			t.Errorf("Stat after restoring the metadata file = %+v, %v; want a hosted blob", info, err)
		}
	})
}

// afterCrash opens a store on a copy of dir, omitting the files listed in lost.
func afterCrash(t *testing.T, dir string, lost ...string) *blobstore.Store {
	t.Helper()
	copied := t.TempDir()
	err := os.CopyFS(copied, os.DirFS(dir))
	for _, name := range lost {
		err = errors.Join(err, os.Remove(filepath.Join(copied, name)))
	}
	if err != nil {
		t.Fatal(err)
	}
	return openDir(t, copied, nil)
}
