package catalog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/boltcheck"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Log store buckets. Never rename them: an older release would start from what appears to be an empty log.
var (
	logBucket    = []byte("log.2")    // maps an 8-byte big-endian index to a LogEntry
	stableBucket = []byte("stable.1") // raft's term and vote, and the keys below
)

// Keys that this package adds to the stable bucket.
var (
	appliedKey = []byte("applied") // the last applied index
	catalogKey = []byte("catalog") // the catalog's ID, in case the identity file is lost
)

// termKey is raft's key for the current term.
const termKey = "CurrentTerm"

// A logStore keeps raft's log, term and vote in a bbolt file. It implements raft.LogStore and raft.StableStore. A write
// is durable when it returns nil. A logStore is safe for concurrent use.
type logStore struct {
	db          *bolt.DB
	path        string        // copied because db.Path is not safe to call during Close
	beforeWrite func() error  // called before entries are written; nil outside of tests
	rpc         time.Duration // Raft RPC timeout; see recordWrite
	disk        Disk
	failed      atomic.Pointer[error] // the last write's error, or nil if it succeeded
	broken      chan error            // receives the reason why the replica must restart
}

func createLog(cfg Config) error {
	if err := cfg.DirGuard.Check(); err != nil {
		return err
	}
	store, err := openLogStore(filepath.Join(cfg.Dir, logFile), cfg)
	if err != nil {
		return err
	}
	return errors.Join(store.Close(), atomicfile.SyncDir(cfg.Dir))
}

// openLogStore opens the store at path, or creates it. An existing file must have passed inspect. The caller must close
// the store.
func openLogStore(path string, cfg Config) (*logStore, error) {
	db, err := bolt.Open(path, 0o600, &bolt.Options{
		Timeout:        time.Second,
		FreelistType:   bolt.FreelistMapType,
		NoFreelistSync: true,
		NoSync:         cfg.NoSync,
	})
	if err != nil {
		return nil, fmt.Errorf("open raft log: %w", err)
	}

	err = db.Update(func(tx *bolt.Tx) error {
		_, err := tx.CreateBucketIfNotExists(logBucket)
		_, err2 := tx.CreateBucketIfNotExists(stableBucket)
		return errors.Join(err, err2)
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open raft log: %w", err), db.Close())
	}

	return &logStore{
		db:          db,
		path:        path,
		beforeWrite: cfg.BeforeSync,
		rpc:         cfg.RPC,
		disk:        unwatchedDisk{},
		broken:      make(chan error, 1),
	}, nil
}

// requestRestart asks Catalog.supervise to restart the replica. It does not block.
func (s *logStore) requestRestart(cause error) {
	select {
	case s.broken <- cause:
	default:
	}
}

func (s *logStore) reportDamage(err error) error {
	if errors.Is(err, errDamaged) {
		s.requestRestart(err)
	}
	return err
}

// transact runs the given function in a transaction. On corruption, it requests a replica restart and returns
// errDamaged. It avoids DB.Update, whose rollback after a panic rereads the damaged page in another goroutine, where a
// second panic could not be recovered.
func (s *logStore) transact(writable bool, use func(*bolt.Tx) error) error {
	if err := classify(s.path, boltcheck.CheckSize(s.path)); errors.Is(err, errDamaged) {
		return s.reportDamage(err)
	}

	tx, err := s.db.Begin(writable)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // no-op after Commit

	err = boltcheck.Guard(func() error {
		if err := use(tx); err != nil || !writable {
			return err
		}
		return tx.Commit()
	})
	if errors.Is(err, boltcheck.ErrCorrupt) || errors.Is(err, errBadEntry) {
		return s.reportDamage(classify(s.path, err))
	}

	return err
}

func (s *logStore) view(read func(*bolt.Tx) error) error { return s.transact(false, read) }

// update runs the given function in a write transaction. If the write fails, it sleeps before returning the error; see
// recordWrite.
func (s *logStore) update(change func(*bolt.Tx) error) error {
	done := s.disk.WatchDisk()
	err := s.transact(true, change)
	done()
	return s.recordWrite(err)
}

// recordWrite stores the result of a write in s.failed and returns it.
//
// After a failed write, it sleeps past the RPC timeout so that the leader sees a timeout instead of a rejection. The
// leader would treat a rejection as a log mismatch, and endlessly resend older entries and snapshots.
func (s *logStore) recordWrite(err error) error {
	if err == nil {
		s.failed.Store(nil)
		return nil
	}
	s.failed.Store(&err)
	time.Sleep(s.rpc + s.rpc/2)
	return err
}

// problem returns the reason why the disk is not writable, or "". It checks the result of the last write, and whether
// the kernel has made the file system read-only.
func (s *logStore) problem() string {
	if failed := s.failed.Load(); failed != nil {
		return (*failed).Error()
	}
	if err := unix.Access(filepath.Dir(s.path), unix.W_OK); errors.Is(err, unix.EROFS) {
		return err.Error()
	}
	return ""
}

// Close closes the file. It is idempotent.
func (s *logStore) Close() error { return s.db.Close() }

// FirstIndex returns the index of the first entry, or 0 when the log is empty.
func (s *logStore) FirstIndex() (uint64, error) { return s.bound((*bolt.Cursor).First) }

// LastIndex returns the index of the last entry, or 0 when the log is empty.
func (s *logStore) LastIndex() (uint64, error) { return s.bound((*bolt.Cursor).Last) }

// bound returns the index of the first or last log entry, as selected by the given cursor method. It returns 0 if the
// log is empty.
func (s *logStore) bound(move func(*bolt.Cursor) (key, value []byte)) (index uint64, err error) {
	err = s.view(func(tx *bolt.Tx) error {
		key, _ := move(tx.Bucket(logBucket).Cursor())
		index = keyIndex(key)
		return nil
	})
	return index, err
}

// GetLog reads the entry at index into l. It returns raft.ErrLogNotFound if the index is outside the log, and
// errDamaged if the entry is corrupt.
func (s *logStore) GetLog(index uint64, l *raft.Log) error {
	return s.view(func(tx *bolt.Tx) error {
		bucket := tx.Bucket(logBucket)
		raw := bucket.Get(indexKey(index))
		if raw == nil && !spans(bucket, index) {
			return raft.ErrLogNotFound
		}

		entry, err := decodeEntry(index, raw)
		if err == nil {
			*l = *entry
		}
		return err
	})
}

// spans reports whether the log has entries both before and after index.
func spans(bucket *bolt.Bucket, index uint64) bool {
	first, _ := bucket.Cursor().First()
	last, _ := bucket.Cursor().Last()
	return keyIndex(first) < index && index < keyIndex(last)
}

var errBadEntry = errors.New("invalid log entry")

// checksumFieldSize is the encoded size of LogEntry.checksum, in bytes.
const checksumFieldSize = 5

// encodeEntry encodes l as a LogEntry. The checksum is written first, so that it remains readable if another field's
// length is corrupt.
func encodeEntry(l *raft.Log) ([]byte, error) {
	rest, err := proto.Marshal(&catalogpb.LogEntry{
		Term:       l.Term,
		Type:       uint32(l.Type),
		Data:       l.Data,
		Extensions: l.Extensions,
	})
	if err != nil {
		return nil, err
	}

	checksum, err := proto.Marshal(&catalogpb.LogEntry{Checksum: new(entryChecksum(l.Index, rest))})
	return append(checksum, rest...), err
}

// decodeEntry verifies and decodes a LogEntry, or returns errBadEntry. It ignores unknown fields, which a newer
// release may have added.
func decodeEntry(index uint64, raw []byte) (*raft.Log, error) {
	var e catalogpb.LogEntry
	if len(raw) == 0 || proto.Unmarshal(raw, &e) != nil {
		return nil, fmt.Errorf("%w %d: unreadable", errBadEntry, index)
	}
	if e.Checksum == nil {
		return nil, fmt.Errorf("%w %d: checksum missing", errBadEntry, index)
	}
	if e.GetChecksum() != entryChecksum(index, raw[checksumFieldSize:]) {
		return nil, fmt.Errorf("%w %d: checksum mismatch", errBadEntry, index)
	}

	return &raft.Log{
		Index:      index,
		Term:       e.GetTerm(),
		Type:       raft.LogType(e.GetType()),
		Data:       e.GetData(),
		Extensions: e.GetExtensions(),
	}, nil
}

func entryChecksum(index uint64, fields []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE(indexKey(index)), crc32.IEEETable, fields)
}

// StoreLog stores one entry.
func (s *logStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs stores consecutive entries in one transaction. If the new entries would leave a gap in the log, StoreLogs
// deletes the existing entries first. A gap means that raft has installed a snapshot that supersedes them.
func (s *logStore) StoreLogs(entries []*raft.Log) error {
	if len(entries) == 0 {
		return nil
	}

	if s.beforeWrite != nil {
		done := s.disk.WatchDisk()
		err := s.beforeWrite()
		done()
		if err != nil {
			return s.recordWrite(err)
		}
	}

	err := s.update(func(tx *bolt.Tx) error {
		bucket := tx.Bucket(logBucket)
		if last, _ := bucket.Cursor().Last(); last != nil && entries[0].Index > keyIndex(last)+1 {
			var err error
			if bucket, err = emptyLog(tx); err != nil {
				return err
			}
		}

		bucket.FillPercent = 0.9 // pack pages tightly, since writes are mostly appends
		for _, l := range entries {
			raw, err := encodeEntry(l)
			if err != nil {
				return err
			}
			if err := bucket.Put(indexKey(l.Index), raw); err != nil {
				return err
			}
		}

		return nil
	})
	if err != nil {
		return fmt.Errorf("cannot store Raft log entries starting at index %d: %w", entries[0].Index, err)
	}

	return nil
}

// emptyLog deletes all entries and returns the new bucket.
func emptyLog(tx *bolt.Tx) (*bolt.Bucket, error) {
	if err := tx.DeleteBucket(logBucket); err != nil {
		return nil, err
	}
	return tx.CreateBucket(logBucket)
}

// maxDeletes limits the number of entries deleted per transaction, so that log compaction does not block appends for
// long.
const maxDeletes = 2048

// DeleteRange deletes the entries from low to high inclusive, in batches of up to maxDeletes. It never leaves a gap in
// the log, even after an error.
func (s *logStore) DeleteRange(low, high uint64) error {
	for more := true; more; {
		var err error
		if more, err = s.deleteSome(low, high); err != nil {
			return fmt.Errorf("cannot delete Raft log entries %d to %d: %w", low, high, err)
		}
	}
	return nil
}

// deleteSome deletes up to maxDeletes entries between low and high, and reports whether any remain. It deletes from
// whichever end of the log the range touches, so that a crash between calls cannot leave a gap.
func (s *logStore) deleteSome(low, high uint64) (more bool, err error) {
	err = s.update(func(tx *bolt.Tx) error {
		c := tx.Bucket(logBucket).Cursor()
		key, _ := c.First()
		first := keyIndex(key)
		key, _ = c.Last()
		last := keyIndex(key)

		from, to := max(low, first), min(high, last)
		if last == 0 || from > to {
			return nil
		}

		if more = to-from >= maxDeletes; more && high >= last {
			from = to - maxDeletes + 1
		} else if more {
			to = from + maxDeletes - 1
		}

		for i := from; i <= to; i++ {
			if err := tx.Bucket(logBucket).Delete(indexKey(i)); err != nil {
				return err
			}
		}

		return nil
	})
	return more, err
}

// Set implements raft.StableStore.
func (s *logStore) Set(name, value []byte) error {
	err := s.update(func(tx *bolt.Tx) error { return tx.Bucket(stableBucket).Put(name, value) })
	if err != nil {
		return fmt.Errorf("store raft key %s: %w", name, err)
	}
	return nil
}

// Get implements raft.StableStore. It returns nil if the key does not exist.
func (s *logStore) Get(name []byte) (value []byte, err error) {
	err = s.view(func(tx *bolt.Tx) error {
		value = append([]byte(nil), tx.Bucket(stableBucket).Get(name)...)
		return nil
	})
	return value, err
}

// SetUint64 implements raft.StableStore.
func (s *logStore) SetUint64(name []byte, value uint64) error { return s.Set(name, indexKey(value)) }

// GetUint64 implements raft.StableStore. It returns 0 if the key does not exist.
func (s *logStore) GetUint64(name []byte) (uint64, error) {
	value, err := s.Get(name)
	return keyIndex(value), err
}

// indexKey encodes a log index as a big-endian key, so that keys sort in index order.
func indexKey(index uint64) []byte { return binary.BigEndian.AppendUint64(nil, index) }

// keyIndex is the inverse of indexKey. It returns 0 if key is nil or malformed.
func keyIndex(key []byte) uint64 {
	if len(key) != 8 {
		return 0
	}
	return binary.BigEndian.Uint64(key)
}
