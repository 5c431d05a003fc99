// Package boltcheck reads potentially corrupt bbolt files without crashing the process.
//
// bbolt panics on a corrupt page, and Guard converts such panics to errors. However, Guard cannot recover from panics
// in bbolt's own goroutines. Two operations start such goroutines: calling Tx.Check, and opening a file for writing
// when it has no stored freelist. Before either operation, read the file with View to detect corruption.
package boltcheck

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"os"
	"runtime/debug"
	"time"

	bolt "go.etcd.io/bbolt"
)

// The layout of a meta page in version 2 of the file format, in bytes. Offsets start after the page header.
const (
	pageHeaderSize  = 16
	pageSizeOffset  = 8
	pageCountOffset = 40
	metaSize        = 56
	checksumSize    = 8
)

// ErrCorrupt indicates that a file's structure is corrupt.
var ErrCorrupt = errors.New("bad page")

// Guard calls the given function, and converts a panic or memory fault to ErrCorrupt.
func Guard(use func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("%w: %v", ErrCorrupt, r)
		}
	}()
	return use()
}

// View opens the file at path read-only, and calls read under Guard. It waits up to a second for a writer's lock.
func View(path string, read func(*bolt.Tx) error) error {
	if err := CheckSize(path); err != nil {
		return err
	}

	return Guard(func() error {
		db, err := bolt.Open(path, 0, &bolt.Options{ReadOnly: true, Timeout: time.Second})
		if err != nil {
			return err
		}
		defer func() { _ = db.Close() }()

		return db.View(read)
	})
}

// CheckSize returns ErrCorrupt if the file is too short to contain both meta pages. Guard cannot safely recover in that
// case, because bbolt would panic while holding a lock.
func CheckSize(path string) error {
	const minPageSize = 4096
	info, err := os.Stat(path)
	if err == nil && info.Size() < 2*minPageSize {
		return fmt.Errorf("%w: the file has only %d bytes", ErrCorrupt, info.Size())
	}
	return err
}

// CheckHeader returns ErrCorrupt if the file is shorter than the size recorded in either meta page, or if its page size
// differs from the host's. It accepts a missing or empty file, which bbolt initializes when opening it for writing.
//
// View applies only the weaker CheckSize, so that callers can recover data from a truncated file.
func CheckHeader(path string) error {
	file, err := os.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }()

	info, err := file.Stat()
	if err != nil || info.Size() == 0 {
		return err
	}

	for page := range 2 {
		meta, err := readMeta(file, page, os.Getpagesize())
		if err != nil {
			return err
		}

		pageSize := int64(binary.NativeEndian.Uint32(meta[pageSizeOffset:]))
		pageCount := binary.NativeEndian.Uint64(meta[pageCountOffset:])
		if pageSize != int64(os.Getpagesize()) || pageCount > uint64(info.Size()/pageSize) {
			return fmt.Errorf("%w: the file has %d bytes, but its header specifies %d pages of %d bytes",
				ErrCorrupt, info.Size(), pageCount, pageSize)
		}
	}

	return nil
}

// CheckMetaPages returns ErrCorrupt unless both meta pages match their checksums. If only one is valid, bbolt may
// silently lose the last transaction. The file must not be open for writing.
func CheckMetaPages(db *bolt.DB) error {
	file, err := os.Open(db.Path())
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }()

	for page := range 2 {
		meta, err := readMeta(file, page, db.Info().PageSize)
		if err != nil {
			return err
		}

		sum := fnv.New64a()
		_, _ = sum.Write(meta[:metaSize])
		if sum.Sum64() != binary.NativeEndian.Uint64(meta[metaSize:]) {
			return fmt.Errorf("%w: meta page %d has an invalid checksum", ErrCorrupt, page)
		}
	}

	return nil
}

// readMeta returns the content of meta page 0 or 1, including its checksum.
func readMeta(file *os.File, page, pageSize int) ([]byte, error) {
	meta := make([]byte, metaSize+checksumSize)
	_, err := file.ReadAt(meta, int64(page*pageSize+pageHeaderSize))
	if err == io.EOF {
		return nil, fmt.Errorf("%w: meta page %d is truncated", ErrCorrupt, page)
	}
	return meta, err
}

// Walk calls visit with each key and value of a bucket, under Guard. It returns ErrCorrupt if the bucket is nil, or if
// a key is out of order or cannot be looked up.
func Walk(bucket *bolt.Bucket, visit func(key, value []byte) error) error {
	if bucket == nil {
		return fmt.Errorf("%w: a bucket is missing", ErrCorrupt)
	}

	var previous []byte
	return Guard(func() error {
		return bucket.ForEach(func(key, value []byte) error {
			if len(key) > bolt.MaxKeySize || bytes.Compare(previous, key) >= 0 || bucket.Get(key) == nil {
				return fmt.Errorf("%w: a key in the database is out of order", ErrCorrupt)
			}
			previous = key
			return visit(key, value)
		})
	})
}
