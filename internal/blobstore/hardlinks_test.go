package blobstore_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// hardLink creates a hard link to a blob's file and returns the link's path. It mimics p2pengine, but does not change
// the file's owner.
func hardLink(t *testing.T, s *blobstore.Store, dir string, data []byte) string {
	t.Helper()
	d := blobstoretest.Digest(data)
	name := filepath.Join(t.TempDir(), "layer")
	s.ExpectHardLink(d)
	if err := os.Link(blobFile(dir, d), name); err != nil {
		t.Fatal(err)
	}
	return name
}

// A fixedFreeDisk always reports the same amount of free space.
type fixedFreeDisk struct {
	disk.Kernel
	free int64
}

func (d fixedFreeDisk) Free(string) (int64, error) { return d.free, nil }

// A hard-linked blob does not count toward the cache limits until its link is removed.
func TestHardLinkExemptsBlobFromCacheLimits(t *testing.T) {
	for name, limit := range map[string]func(*blobstore.Config){
		"max_size": func(c *blobstore.Config) { c.MaxBytes = 4 * mebi },
		"min_free": func(c *blobstore.Config) {
			c.Syscalls = fixedFreeDisk{free: 100 * mebi}
			c.MinFreeBytes = 200 * mebi
			c.Floor = 4 * mebi
			c.MinFreeFloor = 10 * mebi
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				mounted := blobstoretest.Data(1, 3*mebi)
				old := blobstoretest.Data(2, mebi)
				later := blobstoretest.Data(3, mebi)

				s := openDir(t, dir, limit)
				blobstoretest.Commit(t, s, mounted)
				link := hardLink(t, s, dir, mounted)
				runEviction := func() {
					defer runStore(t, s)()
					time.Sleep(5 * time.Minute)
				}

				runEviction()
				blobstoretest.Commit(t, s, old)
				blobstoretest.Commit(t, s, later)

				for _, when := range []string{"before restart", "after a restart without the index"} {
					if runEviction(); s.Usage().Blobs != 3 {
						t.Fatalf("%s: blob count = %d; want 3", when, s.Usage().Blobs)
					}
					if err := s.Close(); err != nil {
						t.Fatal(err)
					}
					if err := os.Remove(filepath.Join(dir, "index.db")); err != nil {
						t.Fatal(err)
					}
					s = openDir(t, dir, limit)
				}

				if err := os.Remove(link); err != nil {
					t.Fatal(err)
				}
				if runEviction(); s.Usage().Bytes > 4*mebi {
					t.Errorf("Usage().Bytes after removing the hard link = %d; want at most 4 MiB", s.Usage().Bytes)
				}
			})
		})
	}
}

func TestHardLinkedBlobIsNotReclaimable(t *testing.T) {
	mounted := blobstoretest.Data(1, 3*mebi)
	other := blobstoretest.Data(2, mebi)
	dir := t.TempDir()
	s := openDir(t, dir, func(c *blobstore.Config) {
		c.Syscalls = fixedFreeDisk{free: 104 * mebi}
		c.MinFreeBytes = 100 * mebi
		c.Floor = 0
	})
	blobstoretest.Commit(t, s, mounted)
	blobstoretest.Commit(t, s, other)
	hardLink(t, s, dir, mounted)

	if got := s.Capacity(); got != 5*mebi {
		t.Errorf("Capacity = %d; want 5 MiB (4 MiB available plus 1 MiB evictable)", got)
	}
	if err := s.MakeRoom(6 * mebi); err == nil || s.Usage().Blobs != 2 {
		t.Errorf("MakeRoom(6 MiB) = %v, leaving %d blobs; want an error and 2 blobs", err, s.Usage().Blobs)
	}
}

// Repairing a corrupt blob must not modify a hard-linked file, because a container may have it mounted (P2).
func TestHardLinkedFileIsNotRepairedInPlace(t *testing.T) {
	data := blobstoretest.Data(1, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	s, dir := reopenWithBlob(t, data, func(dir string) { flipBit(t, blobFile(dir, d), 100) }, nil)
	link := hardLink(t, s, dir, data)
	before, _ := os.ReadFile(link)

	if _, err := blobstoretest.Read(t, s, d); err == nil {
		t.Fatal("Read of corrupt blob succeeded; want an error")
	}

	blobstoretest.Commit(t, s, data)
	if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read of repaired blob = %d bytes, %v; want the original data", len(got), err)
	}
	if after, _ := os.ReadFile(link); !bytes.Equal(after, before) {
		t.Error("repair modified the hard-linked file; want it unchanged")
	}
}
