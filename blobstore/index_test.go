package blobstore_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/blobstore"
	"github.com/pullonce/pullonce/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/blobstore/disk"
	"github.com/pullonce/pullonce/oci"
)

// The index file is damaged while the store is in use: the store builds it again and loses no blob.
func TestAnIndexDamagedAtRunTimeIsRebuilt(t *testing.T) {
	for _, name := range []string{"CutToNothing", "CutToHalf", "GarbageInside", "Lost"} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			var all [][]byte
			synctest.Test(t, func(t *testing.T) {
				s := openDir(t, dir, func(c *blobstore.Config) { c.ScrubRate = 0 })
				stop := running(t, s)
				commit := func() {
					for range 20 {
						all = append(all, blobstoretest.Data(uint64(len(all)), 100*len(all)+1))
						blobstoretest.Commit(t, s, all[len(all)-1])
						if err := s.PutRecord("tag", lastHex(all), make([]byte, 3000), time.Time{}); err != nil {
							t.Fatal(err)
						}
					}
					time.Sleep(5 * time.Second)
				}
				commit()
				damages()[name](t, filepath.Join(dir, "index.db"))
				for range 3 {
					for k := range all {
						_, _, _ = s.Record("tag", lastHex(all[:k+1])) // may be gone, must not end the process
					}
					commit()
				}
				time.Sleep(time.Minute)
				stop()
				if alarm := s.Usage().Alarm; alarm != "" {
					t.Errorf("alarm a minute later = %q; want none", alarm)
				}
				if err := s.Close(); err != nil {
					t.Errorf("Close() = %v; want nil", err)
				}
			})
			s := openDir(t, dir, nil)
			for k, data := range all {
				if got, err := blobstoretest.Read(t, s, blobstoretest.Digest(data)); err != nil || !bytes.Equal(got, data) {
					t.Errorf("blob %d: %d bytes, %v; want it whole", k, len(got), err)
				}
			}
		})
	}
}

func lastHex(all [][]byte) string { return blobstoretest.Digest(all[len(all)-1]).Hex() }

func TestAnOpenStoreSurvivesThatItsFilesAreRemoved(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	data := blobstoretest.Data(1, 3*blobstoretest.PieceSize)
	blobstoretest.Commit(t, s, data)
	for _, name := range []string{"blobs", "partial"} {
		if err := os.RemoveAll(filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.Open(blobstoretest.Digest(data)); err == nil {
		t.Error("Open of a removed file = nil; want an error")
	}
	if err := pull(t.Context(), s, t, data); err != nil {
		t.Errorf("pull after the directories were removed = %v; want nil", err)
	}
}

// openWithVirtualFileTimes opens a store in a synctest bubble. Its metadata files get the bubble's time, so files that are
// written without a sleep in between have one modification time. A real file system does that within one tick of its clock.
func openWithVirtualFileTimes(t *testing.T, dir string) *blobstore.Store {
	t.Helper()
	s, err := blobstore.OpenFaulty(blobstore.Default(dir), quiet(t), func(op, name string) error {
		if op != "rename" || filepath.Ext(name) != ".meta" {
			return nil
		}
		return os.Chtimes(filepath.Join(dir, name+disk.TempSuffix), time.Time{}, time.Now())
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
		if err := errors.Join(s.Put(t.Context(), d, data, pushed), s.SetNotes(d, []byte("old"), nil), s.Close()); err != nil {
			t.Fatal(err)
		}
		oldIndex, oldSize := readFile(t, index), len(readFile(t, metadataFile(dir, d)))

		s = openWithVirtualFileTimes(t, dir)
		if err := errors.Join(s.SetNotes(d, nil, nil), s.Close(), os.WriteFile(index, oldIndex, 0o600)); err != nil {
			t.Fatal(err)
		}
		padded := fmt.Appendf(nil, "%-*s", oldSize, readFile(t, metadataFile(dir, d))) // JSON may end with spaces
		replaceFile(t, metadataFile(dir, d), padded)

		if note := openWithVirtualFileTimes(t, dir).Note(d); note != nil {
			t.Errorf("Note after a crash = %q; want none, because its deletion was acknowledged", note)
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

func TestAStartReadsNoMetadataFileThatTheIndexKnows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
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
		replaceFile(t, metadataFile(dir, d), make([]byte, len(readFile(t, metadataFile(dir, d)))))
		if !openWithVirtualFileTimes(t, dir).Linked(nginx, d) {
			t.Error("the store has read the metadata file; want the index's copy")
		}
	})
}
