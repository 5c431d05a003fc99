package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// If the index file is damaged while the store is running, the store recovers without losing any blobs.
func TestIndexRecoversFromDamageAtRunTime(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(*testing.T, string){
		"empty file":              truncateIndex(0),
		"truncated to 50 percent": truncateIndex(50),
		"corrupt pages":           corruptIndexPages,
		"deleted":                 removeIndex,
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			var all [][]byte
			synctest.Test(t, func(t *testing.T) {
				s := openDir(t, dir, func(c *blobstore.Config) { c.ScrubRate = 0 })
				stop := runStore(t, s)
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
				damage(t, filepath.Join(dir, "index.db"))
				for range 3 {
					for k := range all {
						_, _, _ = s.Record("tag", lastHex(all[:k+1])) // the lookup may fail, but must not crash
					}
					commit()
				}

				time.Sleep(time.Minute)
				stop()
				if alarm := s.Usage().Alarm; alarm != "" {
					t.Errorf("Usage().Alarm = %q; want no alarm 1m after the index was damaged", alarm)
				}
				for k, data := range all {
					got, err := blobstoretest.Read(t, s, blobstoretest.Digest(data))
					if err != nil || !bytes.Equal(got, data) {
						t.Errorf("Read of blob %d before Close = %d bytes, %v; want the original", k, len(got), err)
					}
				}
				if err := s.Close(); err != nil {
					t.Errorf("Close() = %v; want nil", err)
				}
			})

			s := openDir(t, dir, nil)
			for k, data := range all {
				got, err := blobstoretest.Read(t, s, blobstoretest.Digest(data))
				if err != nil || !bytes.Equal(got, data) {
					t.Errorf("Read of blob %d = %d bytes, %v; want the original data", k, len(got), err)
				}
			}
		})
	}
}

func lastHex(all [][]byte) string { return blobstoretest.Digest(all[len(all)-1]).Hex() }

func TestStoreSurvivesDirectoryRemoval(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	data := blobstoretest.Data(1, 3*blobstoretest.PieceSize)
	blobstoretest.Commit(t, s, data)

	for _, name := range []string{"blobs", "partial"} {
		if err := os.RemoveAll(filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := s.Open(blobstoretest.Digest(data)); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Open of a removed file = %v; want oci.ErrNotFound", err)
	}
	if err := pull(t, s, data); err != nil {
		t.Errorf("pull after the directories were removed = %v; want nil", err)
	}
}
