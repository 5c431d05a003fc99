package blobstore

import (
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/eviction"
	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/blobstore/upload"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
)

// A Store holds blobs in a directory, which it keeps locked until Close. It is safe for concurrent use.
//
// Most state lives in the embedded types. Methods declared on Store implement operations that span several of them.
type Store struct {
	*blobs    // committed blobs
	*partials // incomplete downloads
	*records  // key-value cache for other packages

	cfg      Config
	log      *slog.Logger
	dir      *disk.Dir
	index    *index.Index
	locks    *digestLocks
	alarm    *alarm
	uploads  *upload.Store
	space    *eviction.Space
	scrubber *scrubber

	corrupted  *atomic.Int64 // number of corrupt pieces found since startup
	evictSoon  chan struct{} // wakes the eviction loop of Run
	closing    sync.Once
	closeError error
}

// Open opens the store in cfg.Dir, creating it if necessary. It recovers from a crash and rebuilds a lost or corrupt
// index. It returns a *LockedError if another process is using the directory. If the disk is unwritable, Open succeeds
// but raises an alarm. The caller must call Run and then Close.
func Open(cfg Config, log *slog.Logger) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()

	dir, err := disk.Open(cfg.Dir, cfg.Syscalls, cfg.HangTimeout)
	if err != nil {
		return nil, fmt.Errorf("open blob store: %w", err)
	}

	s := newStore(cfg, log, dir)
	if err := s.load(); err != nil {
		return nil, errors.Join(fmt.Errorf("open blob store: %w", err), s.Close())
	}
	return s, nil
}

// newStore creates a Store and opens its index, but does not load the blobs. If the index cannot be opened, it raises
// an alarm and continues.
func newStore(cfg Config, log *slog.Logger, dir *disk.Dir) *Store {
	s := &Store{
		cfg:       cfg,
		log:       log,
		dir:       dir,
		locks:     newDigestLocks(),
		alarm:     &alarm{log: log},
		corrupted: new(atomic.Int64),
		evictSoon: make(chan struct{}, 1),
	}

	x, err := index.Open(dir.Path(indexName), log, s.wakeEviction)
	if err != nil {
		s.alarm.raise("cannot open the index", err)
	}
	s.index = x

	s.space = eviction.New(eviction.Config{
		MaxCached:     cfg.MaxBytes,
		MaxHosted:     cfg.MaxHosted,
		MinFreeCached: cfg.MinFreeBytes,
		MinFreeHosted: cfg.MinFreeHosted,
		HighMark:      cfg.HighMark,
		LowMark:       cfg.LowMark,
		Floor:         cfg.Floor,
		MinFreeFloor:  cfg.MinFreeFloor,
		Free:          dir.Free,
		MayEvict:      cfg.MayEvict,
		OnEvict:       cfg.OnEvict,
		OnRetain:      cfg.OnRetain,
		Wake:          s.wakeEviction,

		FreeableHosted: cfg.FreeableHosted,
		FreeHosted:     cfg.FreeHosted,
	}, log)

	buffers := newPieceBuffers(min(maxChecks, runtime.GOMAXPROCS(0)))
	s.blobs = &blobs{
		cfg:   cfg,
		dir:   dir,
		index: x,
		locks: s.locks,
		alarm: s.alarm,
		log:   log,
		checker: &checker{
			dir:       dir,
			index:     x,
			buffers:   buffers,
			issuer:    cfg.Issuer,
			interval:  cfg.ScrubInterval,
			onCorrupt: s.handleCorruption,

			checksumBuffers: newPieceBuffers(maxChecksumReads),
		},
		manifests:  newManifestCache(cfg.ManifestCache),
		entries:    make(map[oci.Digest]*entry),
		hosted:     make(map[oci.Digest]*entry),
		hardLinked: make(map[oci.Digest]time.Time),
		denied:     make(map[oci.Digest]*entry),
		pending:    make(map[*entry]struct{}),
	}
	s.scrubber = &scrubber{blobs: s.blobs, rate: cfg.ScrubRate, log: log}

	s.partials = &partials{
		cfg:        cfg,
		dir:        dir,
		locks:      s.locks,
		blobs:      s.blobs,
		space:      s.space,
		buffers:    buffers,
		alarm:      s.alarm,
		log:        log,
		corrupted:  s.corrupted,
		open:       make(map[oci.Digest]*Partial),
		closed:     make(map[oci.Digest]*closedPartial),
		unverified: make(chan *Partial, 64),
	}

	s.uploads = upload.New(upload.Config{
		Issuer:       cfg.Issuer,
		MaxBytes:     cfg.MaxBlobSize,
		MaxUploads:   cfg.MaxUploads,
		Expiry:       cfg.UploadExpiry,
		SyncInterval: cfg.SyncInterval,
	}, dir, s.space, s.alarm.raise, log)

	s.space.Add(s.blobs, s.partials, s.uploads)
	s.records = loadRecords(x, cfg.MaxRecords, cfg.MaxRecordBytes, s.recordGroupOf)
	return s
}

// load scans the disk for blobs and uploads at startup. A full or read-only disk raises an alarm but is not an error.
func (s *Store) load() error {
	for _, dir := range []string{blobsDir, partialDir} {
		if err := s.dir.MakeDirs(dir); err != nil {
			if !disk.Failed(err) {
				return err
			}
			s.alarm.raise("cannot create a directory", err)
		}
	}

	if err := s.blobs.load(); err != nil {
		return err
	}
	if err := s.partials.load(); err != nil {
		return err
	}
	return s.uploads.Load()
}

// Close flushes pending changes and unlocks the directory. Run must have returned. Any open Blob or Partial remains
// readable until it is closed. Close is idempotent.
func (s *Store) Close() error {
	s.closing.Do(func() {
		s.partials.close()
		s.blobs.savePending()
		s.closeError = errors.Join(s.index.Close(), s.dir.Close())
	})
	return s.closeError
}

// IsHung reports whether the disk has stopped responding. It never blocks. While the disk is hung, Put and new uploads
// fail, and I/O on partial blobs blocks.
func (s *Store) IsHung() bool { return s.dir.IsHung() }

// IsPersistentlyHung reports whether the disk has been hung for at least Config.FreezeTimeout, in which case callers
// should stop waiting for it. It never blocks.
func (s *Store) IsPersistentlyHung() bool { return s.dir.HasHungFor(s.cfg.FreezeTimeout) }

// TimeWrite measures how long it takes to write n bytes. It blocks while the disk is hung.
func (s *Store) TimeWrite(n int) (time.Duration, error) { return s.dir.TimeWrite(partialDir, n) }

// WatchDisk lets the store detect a hang in I/O that another package performs on its disk. Call WatchDisk before the
// I/O and the returned function afterwards.
func (s *Store) WatchDisk() (done func()) { return s.dir.Watch() }

// UnlessDiskHangs calls the work function, which is expected to write to the store's disk, and returns its error. If
// the disk hangs, UnlessDiskHangs returns ErrHung immediately, and the function may keep running in the background.
func (s *Store) UnlessDiskHangs(work func() error) error {
	return s.dir.RunUnlessHung(func() error {
		defer s.dir.Watch()()
		return work()
	}, nil)
}

// Delete deletes blob d and its metadata, whether the blob is committed or partial. It skips a partial blob that is
// open. Existing readers are unaffected. A missing blob is not an error.
func (s *Store) Delete(d oci.Digest) error {
	defer s.locks.lock(d)()
	return s.deleteLocked(d)
}

// DeleteCached is like Delete, but skips hosted blobs.
func (s *Store) DeleteCached(d oci.Digest) error {
	defer s.locks.lock(d)()
	if m, _ := s.metadata(d); m.Hosted {
		return nil
	}
	if s.blobs.IsQuarantined(d) {
		return nil
	}
	return s.deleteLocked(d)
}

// DeletePartial is like Delete, but skips committed blobs.
func (s *Store) DeletePartial(d oci.Digest) error {
	defer s.locks.lock(d)()
	return s.partials.removeClosed(d)
}

// deleteLocked implements Delete. The caller must hold the digest's lock.
func (s *Store) deleteLocked(d oci.Digest) error {
	if err := s.partials.removeClosed(d); err != nil {
		return fmt.Errorf("delete partial blob %s: %w", d, err)
	}
	if err := s.blobs.remove(d); err != nil {
		return fmt.Errorf("delete blob %s: %w", d, err)
	}
	return nil
}

// put implements Put. The caller must not modify data afterwards, because the write continues in the background if the
// disk hangs.
func (s *Store) put(d oci.Digest, data []byte, o Origin) error {
	size := int64(len(data))
	l := piece.Issue(d, size, piece.SizeFor(size), s.cfg.Issuer)
	h := piece.NewHasher(l)
	for i := range l.Count() {
		off, n := l.Bounds(i)
		if err := h.Piece(data[off : off+n]); err != nil {
			return fmt.Errorf("put blob %s: %w", d, err)
		}
	}

	err := s.dir.RunUnlessHung(func() error {
		if found, err := s.addOrigin(d, o); found {
			return err
		}
		return s.write(l, data, o)
	}, nil)
	if err != nil {
		s.alarm.raise("cannot store a blob", err)
		return fmt.Errorf("put blob %s: %w: %w", d, ErrNotStored, err)
	}

	return nil
}

// addOrigin adds o to a committed blob's metadata, and reports whether the blob exists.
func (s *Store) addOrigin(d oci.Digest, o Origin) (found bool, err error) {
	defer s.locks.lock(d)()
	return s.blobs.changeMetadata(d, func(m metadata) metadata { return m.withOrigin(o) })
}

// write stores data as the blob described by l, using a temporary file that is removed on error. It evicts other blobs
// if necessary.
func (s *Store) write(l *piece.List, data []byte, o Origin) error {
	var release func()
	var err error
	if o.Hosted {
		release, err = s.uploads.Reserve(l.Size())
	} else {
		release, err = s.space.Reserve(l.Size(), l.Digest())
	}
	if err != nil {
		return err
	}
	defer s.space.Trim(l.Digest()) // concurrent writes may overfill the cache
	defer release()

	temp, err := s.dir.WriteTemp(partialDir, data)
	retry := s.space.ReclaimIfFull(err, l.Digest())
	if !retry && o.Hosted {
		retry = s.space.FreeHostedIfFull(err, l.Size())
	}
	if retry {
		temp, err = s.dir.WriteTemp(partialDir, data)
	}
	if err != nil {
		return err
	}
	defer func() { _ = s.dir.Remove(temp) }() // no-op if commitFile moved the file

	return s.commitFile(l, temp, o)
}

// commitFile moves a synced, verified file into the store as the blob described by l. If a partial blob has the same
// digest, the new blob inherits its metadata, and the partial blob is deleted unless it is open.
//
// If the blob is already committed, commitFile only merges o into its metadata. In that case, or after a disk error,
// file is left in place.
func (s *Store) commitFile(l *piece.List, file string, o Origin) error {
	d := l.Digest()
	defer s.locks.lock(d)()

	s.blobs.forgetIfDeleted(d)
	if e, err := s.blobs.find(d); err == nil {
		return s.blobs.setMetadata(e, e.snapshot().withOrigin(o))
	}

	m := metadata{Size: l.Size()}
	if old, ok := s.partials.metadata(d); ok {
		m = m.merged(old)
	}
	if err := s.blobs.install(l, nil, file, m.withOrigin(o)); err != nil {
		return err
	}

	if err := s.partials.removeClosed(d); err != nil {
		s.log.Error("cannot remove a partial blob", slog.String("digest", d.String()), slog.Any("error", err))
	}
	return nil
}

// handleCorruption responds to corruption in piece i of a committed blob by calling demote, or quarantine for a hosted
// blob, and then Config.OnCorrupt. cause is the read error, or nil for a hash mismatch. If several readers report the
// same piece, only the first report has an effect.
func (s *Store) handleCorruption(v *verification, i int, cause error) {
	if v.entry.snapshot().Hosted {
		s.quarantine(v, i, cause)
		return
	}

	d := v.list.Digest()
	if !s.demote(v, i) {
		return
	}

	s.corrupted.Add(1)
	s.log.Warn("stored blob is corrupt", slog.String("digest", d.String()), slog.Int("piece", i),
		slog.Any("error", cause))

	if v.hasher != nil {
		i = -1
	}
	if s.cfg.OnCorrupt != nil {
		s.cfg.OnCorrupt(d, i)
	}
}

// demote converts a corrupt committed blob into a partial blob without piece i. If that is impossible, demote deletes
// the blob instead. For example, a file that p2pengine has hard-linked cannot be repaired in place. demote returns
// false if the blob has already been deleted or replaced.
func (s *Store) demote(v *verification, i int) bool {
	d := v.list.Digest()
	defer s.locks.lock(d)()

	current, err := s.blobs.find(d)
	if err != nil || current != v.entry {
		return false
	}

	if v.hasher == nil && !s.blobs.isTakenOver(d) {
		if err = s.partials.adopt(v.list, i, current.snapshot(), blobPath(d)); err == nil {
			s.blobs.forget(d)
			err = s.dir.Remove(metadataPath(d))
		} else {
			err = errors.Join(err, s.blobs.remove(d))
		}
	} else {
		err = s.blobs.remove(d)
	}
	if err != nil {
		s.log.Error("cannot discard the corrupt data in a stored blob", slog.String("digest", d.String()),
			slog.Any("error", err))
	}

	return true
}

// digestLocks provides one lock per digest, to serialize changes to each blob's files. Because the locks are separate,
// hung I/O on one blob does not block other blobs. A goroutine must not hold more than one digest lock at a time.
type digestLocks struct {
	mu    sync.Mutex
	inUse map[oci.Digest]*digestLock
}

type digestLock struct {
	iolock.Mutex
	refs int // holders and waiters; guarded by digestLocks.mu
}

func newDigestLocks() *digestLocks { return &digestLocks{inUse: make(map[oci.Digest]*digestLock)} }

// lock acquires the lock on the files of blob d. The caller must call unlock.
func (ls *digestLocks) lock(d oci.Digest) (unlock func()) {
	ls.mu.Lock()
	l := ls.inUse[d]
	if l == nil {
		l = &digestLock{}
		ls.inUse[d] = l
	}
	l.refs++
	ls.mu.Unlock()

	l.Lock()
	return func() {
		l.Unlock()

		ls.mu.Lock()
		defer ls.mu.Unlock()
		l.refs--
		if l.refs == 0 {
			delete(ls.inUse, d)
		}
	}
}
