package index

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"

	bolt "go.etcd.io/bbolt"

	"github.com/pullonce/pullonce/internal/support/boltcheck"
)

// checkSize returns an error when the file at path is shorter than its header says, or its header is invalid. bbolt
// maps the file into memory, and a read beyond its end would kill the process. A missing or empty file is no error. The
// first two pages hold the page size and the number of pages in use.
func checkSize(path string) error {
	f, err := os.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if info.Size() == 0 {
		return nil
	}
	const header, pageSizeAt, pagesAt = 16, 8, 40
	page := make([]byte, header+64)
	for _, at := range []int64{0, int64(os.Getpagesize())} {
		if _, err := f.ReadAt(page, at); err != nil {
			return fmt.Errorf("index of %d bytes: %w", info.Size(), err)
		}
		size := int64(binary.NativeEndian.Uint32(page[header+pageSizeAt:]))
		pages := binary.NativeEndian.Uint64(page[header+pagesAt:])
		if size != int64(os.Getpagesize()) || pages > uint64(info.Size()/size) {
			return fmt.Errorf("index of %d bytes has a header for %d pages of %d bytes", info.Size(), pages, size)
		}
	}
	return nil
}

// readAll reads every key and value to find damage.
func readAll(db *bolt.DB) error {
	return db.View(func(tx *bolt.Tx) error {
		return boltcheck.Guard(func() error { return tx.ForEach(readBucket) })
	})
}

func readBucket(_ []byte, b *bolt.Bucket) error {
	return boltcheck.Walk(b, func(_, value []byte) error {
		_ = crc32.ChecksumIEEE(value) // only reads the bytes: a wrong value is no reason to drop all the others
		return nil
	})
}
