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

// hardLink does to a blob's file what p2pengine does, except for the change of the owner. It returns the second name.
func hardLink(t *testing.T, s *blobstore.Store, dir string, data []byte) string {
	t.Helper()
	d, name := blobstoretest.Digest(data), filepath.Join(t.TempDir(), "layer")
	s.ExpectHardLink(d)
	if err := os.Link(blobFile(dir, d), name); err != nil {
		t.Fatal(err)
	}
	return name
}

// A diskWithFree has a fixed number of bytes free.
type diskWithFree struct {
	disk.Kernel
	free int64
}

func (d diskWithFree) Free(string) (int64, error) { return d.free, nil }

func TestAHardLinkedBlobIsOutsideTheCacheUntilItsLinkIsGone(t *testing.T) {
	for name, limit := range map[string]func(*blobstore.Config){
		"max_size": func(c *blobstore.Config) { c.MaxBytes = 4 * mebi },
		"min_free": func(c *blobstore.Config) {
			c.Syscalls = diskWithFree{free: 100 * mebi}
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
				later := blobstoretest.Data(3,
					mebi)
				s := openDir(t, dir, limit)
				blobstoretest.Commit(t, s, mounted)
				link := hardLink(t, s, dir, mounted)
				cleanUp := func() {
					defer running(t, s)()
					time.Sleep(5 * time.Minute)
				}
				cleanUp()
				blobstoretest.Commit(t, s, old)
				blobstoretest.Commit(t, s, later)
				for _, when := range []string{"at first", "after a restart without the index"} {
					if cleanUp(); s.Usage().Blobs != 3 {
						t.Fatalf("%s: %d blobs; want all 3", when, s.Usage().Blobs)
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
				if cleanUp(); s.Usage().Bytes > 4*mebi {
					t.Errorf("the cache has %d bytes after the link is gone; want at most 4 MiB", s.Usage().Bytes)
				}
			})
		})
	}
}

func TestAHardLinkedBlobIsNoSpaceThatEvictionCouldFree(t *testing.T) {
	mounted, other := blobstoretest.Data(1, 3*mebi), blobstoretest.Data(2, mebi)
	dir := t.TempDir()
	s := openDir(t, dir, func(c *blobstore.Config) {
		c.Syscalls = diskWithFree{free: 104 * mebi}
		c.MinFreeBytes = 100 * mebi
		c.Floor = 0
	})
	blobstoretest.Commit(t, s, mounted)
	blobstoretest.Commit(t, s, other)
	hardLink(t, s, dir, mounted)
	if got := s.Capacity(); got != 5*mebi {
		t.Errorf("Capacity = %d; want the 4 MiB that are free and the 1 MiB of the other blob", got)
	}
	if err := s.MakeRoom(6 * mebi); err == nil || s.Usage().Blobs != 2 {
		t.Errorf("MakeRoom = %v, and leaves %d blobs; want an error and both", err, s.Usage().Blobs)
	}
}

// P2.
func TestADamagedBlobIsNotRepairedInsideAMountedFile(t *testing.T) {
	data := blobstoretest.Data(1, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	s, dir := stored(t, data, func(dir string) { flipBit(t, blobFile(dir, d), 100) }, nil)
	link := hardLink(t, s, dir, data)
	before, _ := os.ReadFile(link)
	if _, err := blobstoretest.Read(t, s, d); err == nil {
		t.Fatal("the damaged blob was read")
	}
	blobstoretest.Commit(t, s, data)
	if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
		t.Errorf("read after the repair: %d bytes, %v; want the blob", len(got), err)
	}
	if after, _ := os.ReadFile(link); !bytes.Equal(after, before) {
		t.Error("the store has written to the mounted file")
	}
}
