package boltcheck_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	bolt "go.etcd.io/bbolt"

	"github.com/pullonce/pullonce/internal/support/boltcheck"
)

// damagedFile creates a database with two keys, replaces its content with the result of damage, and returns its path.
func damagedFile(t *testing.T, damage func([]byte) []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "test.db")
	db, err := bolt.Open(path, 0o600, &bolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *bolt.Tx) error {
		bucket, err := tx.CreateBucket([]byte("bucket"))
		if err != nil {
			return err
		}
		return errors.Join(bucket.Put([]byte("key-1"), []byte("a")), bucket.Put([]byte("key-2"), []byte("b")))
	})
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}

	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, damage(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// If the newer meta page is corrupt, bbolt opens the previous transaction and reports no error.
func TestCheckMetaPagesDetectsLostTransaction(t *testing.T) {
	path := damagedFile(t, func(content []byte) []byte {
		const transactionIDOffset = 64 // in the first meta page, which the first update writes
		content[transactionIDOffset] ^= 0xff
		return content
	})

	err := boltcheck.View(path, func(tx *bolt.Tx) error {
		if tx.Bucket([]byte("bucket")) != nil {
			t.Error("the bucket still exists; want the last transaction to be lost")
		}
		return boltcheck.CheckMetaPages(tx.DB())
	})
	if !errors.Is(err, boltcheck.ErrCorrupt) {
		t.Errorf("CheckMetaPages() = %v; want ErrCorrupt", err)
	}
}

// Truncation must be detected before bbolt opens the file, because bbolt would read beyond the end of the file.
func TestSizeChecksRejectTruncatedFile(t *testing.T) {
	noMetaPage := damagedFile(t, func(content []byte) []byte { return content[:4096] })
	if err := boltcheck.CheckSize(noMetaPage); !errors.Is(err, boltcheck.ErrCorrupt) {
		t.Errorf("CheckSize() without the second meta page = %v; want ErrCorrupt", err)
	}

	noDataPages := damagedFile(t, func(content []byte) []byte { return content[:2*os.Getpagesize()] })
	if err := boltcheck.CheckHeader(noDataPages); !errors.Is(err, boltcheck.ErrCorrupt) {
		t.Errorf("CheckHeader() without data pages = %v; want ErrCorrupt", err)
	}
}

// bbolt returns keys in their stored order without checking it, although its lookups then miss some of them.
func TestWalkDetectsKeysOutOfOrder(t *testing.T) {
	path := damagedFile(t, func(content []byte) []byte {
		return bytes.ReplaceAll(content, []byte("key-1"), []byte("key-3"))
	})

	err := boltcheck.View(path, func(tx *bolt.Tx) error {
		return boltcheck.Walk(tx.Bucket([]byte("bucket")), func(_, _ []byte) error { return nil })
	})
	if !errors.Is(err, boltcheck.ErrCorrupt) {
		t.Errorf("Walk() = %v; want ErrCorrupt", err)
	}
}
