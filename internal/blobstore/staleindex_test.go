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

// openWithVirtualFileTimes opens a store in a synctest bubble. Metadata files that are written without a sleep in
// between get one modification time, as within one tick of a real file system. Its clock is an hour late, as that of a
// file server can be.
func openWithVirtualFileTimes(t *testing.T, dir string) *blobstore.Store {
	t.Helper()
	s, err := blobstore.OpenFaulty(blobstore.Default(dir), quiet(t), func(op, name string) error {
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

// P5. A crash loses the index's copy of the last change. The new metadata file has the size and time of the old one.
func TestAnOldIndexUndoesNoChangeInTheSameClockTick(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, data := t.TempDir(), blobstoretest.Data(1, 1000)
		d, index := blobstoretest.Digest(data), filepath.Join(dir, "index.db")
		s := openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.Put(t.Context(), d, data, pushed), s.Close()); err != nil {
			t.Fatal(err)
		}
		oldIndex, oldSize := readFile(t, index), len(readFile(t, metadataFile(dir, d)))

		s = openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.SetHosted(d, false), s.Close(), os.WriteFile(index, oldIndex, 0o600)); err != nil {
			t.Fatal(err)
		}
		padded := fmt.Appendf(nil, "%-*s", oldSize, readFile(t, metadataFile(dir, d))) // JSON may end with spaces
		replaceFile(t, metadataFile(dir, d), padded)

		if openWithVirtualFileTimes(t, dir).Usage().Hosted != 0 {
			t.Error("the blob is hosted after a crash; want it cached, because that change was acknowledged")
		}
	})
}

// replaceFile changes the content of a file, and keeps its modification time.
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

// indexedBlob returns the directory of a closed store with one cached blob. The index has a copy of its metadata.
func indexedBlob(t *testing.T) (string, oci.Digest) {
	t.Helper()
	dir, data := t.TempDir(), blobstoretest.Data(1, 1000)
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

func TestAStartReadsNoMetadataFileThatTheIndexKnows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, d := indexedBlob(t)
		replaceFile(t, metadataFile(dir, d), make([]byte, len(readFile(t, metadataFile(dir, d)))))
		if !openWithVirtualFileTimes(t, dir).HasRepoLink(nginx, d) {
			t.Error("the store has read the metadata file; want the index's copy")
		}
	})
}

// P5. The index has a copy of the metadata, and a crash loses its copy of a later change.
func TestAChangedMetadataFileOverridesTheCopyInTheIndex(t *testing.T) {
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

// P5. One start cannot read the metadata file, as after an I/O error or with a wrong owner. The next start can.
func TestTheIndexKeepsNoCopyOfAnUnreadableMetadataFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, data := t.TempDir(), blobstoretest.Data(1, 1000)
		d := blobstoretest.Digest(data)
		s := openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.Put(t.Context(), d, data, pushed), s.Close()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		content := readFile(t, metadataFile(dir, d))
		replaceFile(t, metadataFile(dir, d), make([]byte, len(content))) // permissions do not stop root
		s = openWithVirtualFileTimes(t, dir)
		time.Sleep(time.Minute)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		replaceFile(t, metadataFile(dir, d), content)

		if info, err := openWithVirtualFileTimes(t, dir).Stat(d); err != nil || !info.Hosted {
			t.Errorf("Stat = %+v, %v; want a hosted blob, as its metadata file says", info, err)
		}
	})
}

// afterCrash opens a store on a copy of the files in dir, without those that lost names.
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
