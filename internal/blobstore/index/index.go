// Package index is a write-behind cache in a bbolt file, for small values that can be recomputed or fetched again.
//
// Start with Index, which is safe for concurrent use. Put only updates memory, so it never waits for the disk. Flush
// writes all changes in one transaction and syncs it, so that a power failure cannot corrupt the file. A crash loses
// the changes since the last Flush. A corrupt file is replaced with an empty one, which the caller refills.
package index

import (
	"errors"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	bolt "go.etcd.io/bbolt"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/support/boltcheck"
)

// maxQueuedBytes is the size of pending changes that triggers an early flush.
const maxQueuedBytes = 8 << 20

// MaxKeyBytes is the maximum key length.
const MaxKeyBytes = bolt.MaxKeySize

// ErrUnavailable reports that the index file cannot be used. New changes then stay in memory.
var ErrUnavailable = errors.New("index is not available")

// An Index maps keys to values in named buckets. If its file is unavailable, it keeps changes in memory.
type Index struct {
	path string
	log  *slog.Logger
	full func() // called when Flush should run early; must not block

	db      atomic.Pointer[bolt.DB] // nil while the file cannot be used
	corrupt atomic.Bool             // corruption was detected; cleared by Recreate

	flushing sync.Mutex // held while writing or replacing the file

	mu      sync.Mutex
	queue   map[entryKey][]byte // pending changes; a nil value is a deletion
	writing map[entryKey][]byte // changes that Flush is writing
	queued  int                 // size of queue in bytes
}

type entryKey struct{ bucket, key string }

// Open opens or creates the index at path, replacing a corrupt file with an empty one. The full callback is invoked
// when the Index needs an early Flush.
//
// Even if Open returns an error, the Index is usable and must be closed. It holds changes in memory until Reopen
// succeeds.
func Open(path string, log *slog.Logger, full func()) (*Index, error) {
	x := &Index{path: path, log: log, full: full, queue: make(map[entryKey][]byte)}
	err := x.open()
	if err == nil {
		return x, nil
	}
	if _, statErr := os.Stat(path); statErr == nil {
		log.Warn("blob index is corrupt, rebuilding it from the stored files", slog.Any("error", err))
	}
	return x, x.replace()
}

// open opens or creates the index file and scans it for corruption.
func (x *Index) open() error {
	if err := boltcheck.CheckHeader(x.path); err != nil {
		return err
	}

	options := &bolt.Options{Timeout: time.Second, FreelistType: bolt.FreelistMapType}
	return boltcheck.Guard(func() error {
		db, err := bolt.Open(x.path, 0o600, options)
		if err != nil {
			return err
		}
		if err := readAll(db); err != nil {
			return errors.Join(err, db.Close())
		}

		x.db.Store(db)
		return nil
	})
}

// replace deletes the file and opens an empty one.
func (x *Index) replace() error {
	if err := os.Remove(x.path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return x.open()
}

// Put sets the value for key. The value is visible to Get immediately and is persisted by Flush.
func (x *Index) Put(bucket, key string, value []byte) {
	x.change(bucket, key, disk.AddChecksum(value))
}

// Delete removes key from bucket. It does nothing if the key does not exist.
func (x *Index) Delete(bucket, key string) { x.change(bucket, key, nil) }

// change queues a new checksummed value for key, or a deletion if the value is nil. It requests an early Flush if the
// queue exceeds maxQueuedBytes.
func (x *Index) change(bucket, key string, checksummed []byte) {
	x.mu.Lock()
	x.queue[entryKey{bucket, key}] = checksummed
	x.queued += len(checksummed) + len(key)
	full := x.queued > maxQueuedBytes
	x.mu.Unlock()
	if full {
		x.full()
	}
}

// Get returns the value for key, including any unflushed change. It returns nil if the key is missing or its value is
// corrupt or unreadable. The caller must not modify the value.
func (x *Index) Get(bucket, key string) []byte {
	x.mu.Lock()
	checksummed, ok := x.queue[entryKey{bucket, key}]
	if !ok {
		checksummed, ok = x.writing[entryKey{bucket, key}]
	}
	x.mu.Unlock()

	if !ok {
		_ = x.view(func(tx *bolt.Tx) error { // treat a read error as a cache miss
			if b := tx.Bucket([]byte(bucket)); b != nil {
				if found := b.Get([]byte(key)); found != nil {
					checksummed = append([]byte{}, found...)
				}
			}
			return nil
		})
	}

	value, valid := disk.VerifyChecksum(checksummed)
	if !valid {
		return nil
	}
	return value
}

// Each calls f for every key and value in bucket. It reads only from disk, so it does not see unflushed changes. Values
// with an invalid checksum are skipped. The value is valid only until f returns.
func (x *Index) Each(bucket string, f func(key string, value []byte)) error {
	return x.view(func(tx *bolt.Tx) error {
		b := tx.Bucket([]byte(bucket))
		if b == nil {
			return nil
		}

		return b.ForEach(func(key, checksummed []byte) error {
			if value, valid := disk.VerifyChecksum(checksummed); valid {
				f(string(key), value)
			}
			return nil
		})
	})
}

func (x *Index) view(f func(*bolt.Tx) error) error {
	return x.withDB(func(db *bolt.DB) error { return db.View(f) })
}

// withDB calls f with the database, or returns ErrUnavailable if none is open. If f encounters corruption, withDB marks
// the index as corrupt and stops using the database. It does not close the database, because bbolt may still hold
// locks.
func (x *Index) withDB(f func(*bolt.DB) error) error {
	db := x.db.Load()
	if db == nil {
		return ErrUnavailable
	}

	err := boltcheck.Guard(func() error { return f(db) })
	if errors.Is(err, boltcheck.ErrCorrupt) && x.db.CompareAndSwap(db, nil) {
		x.log.Warn("blob index is corrupt and will be rebuilt", slog.Any("error", err))
		x.corrupt.Store(true)
	}
	return err
}

// Flush writes pending changes to disk and waits until they are synced. On error, the changes are requeued for the next
// call, although some are dropped if the queue is too large.
func (x *Index) Flush() error {
	x.flushing.Lock()
	defer x.flushing.Unlock()

	x.mu.Lock()
	batch := x.queue
	x.writing = batch
	x.queue = make(map[entryKey][]byte)
	x.queued = 0
	x.mu.Unlock()
	if len(batch) == 0 {
		return nil
	}

	err := x.withDB(func(db *bolt.DB) error {
		return db.Update(func(tx *bolt.Tx) error { return write(tx, batch) })
	})

	x.mu.Lock()
	defer x.mu.Unlock()
	x.writing = nil
	if err != nil {
		x.requeue(batch)
	}
	return err
}

// FlushIfFull calls Flush if the pending changes exceed the queue limit.
func (x *Index) FlushIfFull() {
	x.mu.Lock()
	full := x.queued > maxQueuedBytes
	x.mu.Unlock()
	if full {
		_ = x.Flush() // a failed Flush drops excess changes, so memory use stays bounded
	}
}

// requeue puts the changes from a failed Flush back in the queue, skipping keys that have a newer change. Once the
// queue is half full, the rest of the batch is dropped. The caller must hold mu.
func (x *Index) requeue(batch map[entryKey][]byte) {
	for key, value := range batch {
		if _, newer := x.queue[key]; !newer && x.queued < maxQueuedBytes/2 {
			x.queue[key] = value
			x.queued += len(value) + len(key.key)
		}
	}
}

func write(tx *bolt.Tx, batch map[entryKey][]byte) error {
	for key, value := range batch {
		b, err := tx.CreateBucketIfNotExists([]byte(key.bucket))
		if err != nil {
			return err
		}

		if value == nil {
			err = b.Delete([]byte(key.key))
		} else {
			err = b.Put([]byte(key.key), value)
		}
		if err != nil {
			return err
		}
	}

	return nil
}

// IsCorrupt reports whether corruption has been detected. If so, the caller should call Recreate.
func (x *Index) IsCorrupt() bool { return x.corrupt.Load() }

// Recreate replaces a damaged file with an empty one, which the caller must refill. If it fails, IsCorrupt stays true.
func (x *Index) Recreate() error {
	x.flushing.Lock()
	defer x.flushing.Unlock()
	if err := x.replace(); err != nil {
		return err
	}
	x.corrupt.Store(false)
	return nil
}

// Reopen tries to open the index file if an earlier attempt failed, and reports whether the file is usable.
func (x *Index) Reopen() bool {
	x.flushing.Lock()
	defer x.flushing.Unlock()
	if x.db.Load() == nil && !x.corrupt.Load() {
		_ = x.open()
	}
	return x.db.Load() != nil
}

// Close flushes pending changes and closes the file. If the flush fails, the changes are lost and the error is logged
// rather than returned.
func (x *Index) Close() error {
	if err := x.Flush(); err != nil {
		x.log.Warn("cannot write the blob index; the node will scan the blob files the next time it starts",
			slog.Any("error", err))
	}
	db := x.db.Swap(nil)
	if db == nil {
		return nil
	}
	return boltcheck.Guard(db.Close)
}
