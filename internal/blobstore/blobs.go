package blobstore

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/eviction"
	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// lastUseSeconds is the resolution of last-use times. It limits index writes for frequently used blobs.
const lastUseSeconds = 60

// maxFileClockTick is the coarsest expected resolution of file modification times. Two writes within this interval may
// get the same timestamp.
const maxFileClockTick = 3 * time.Second

// blobs manages a store's committed (complete and verified) blobs on disk, in memory and in the index. A blob's files
// may be changed only while holding its digest lock.
type blobs struct {
	cfg       Config
	dir       *disk.Dir
	index     *index.Index
	locks     *digestLocks
	checker   *checker
	manifests *manifestCache
	alarm     *alarm
	log       *slog.Logger

	mu            sync.RWMutex
	entries       map[oci.Digest]*entry
	hosted        map[oci.Digest]*entry    // subset of entries
	hostedChanges uint64                   // incremented whenever the hosted map changes
	bytes         int64                    // total size of all committed blobs
	hostedBytes   int64                    // total size of hosted blobs
	oversizeBytes int64                    // total size of non-hosted blobs larger than Config.MaxBytes
	hardLinked    map[oci.Digest]time.Time // time of ExpectHardLink call; zero if found at startup
	denied        map[oci.Digest]*entry    // blobs hidden because they are inaccessible or quarantined

	pendingMu sync.Mutex
	pending   map[*entry]struct{} // entries whose last use or metadata is not in the index yet
}

// An entry is the in-memory state of a committed blob. A blob that is deleted and stored again gets a new entry.
type entry struct {
	digest  oci.Digest
	lastUse atomic.Int64         // Unix seconds
	flaw    atomic.Pointer[flaw] // set before the blob is hidden

	mu       sync.Mutex
	metadata metadata // copy of the metadata file
	stamp    stamp    // version of the metadata file; zero if it may be out of sync
	// stampedAt is when this process last read or wrote the metadata file. It is zero if the metadata came from the
	// index.
	stampedAt    time.Time
	list         *piece.List   // piece list, loaded lazily; nil if missing from the index
	verification *verification // most recent verification, or nil
}

func newEntry(d oci.Digest, m metadata) *entry {
	e := &entry{digest: d, metadata: m}
	e.lastUse.Store(time.Now().Unix())
	return e
}

func (e *entry) snapshot() metadata {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.metadata
}

func (e *entry) size() int64 { return e.snapshot().Size }

// find returns the entry for d, or oci.ErrNotFound.
func (b *blobs) find(d oci.Digest) (*entry, error) {
	b.mu.RLock()
	e := b.entries[d]
	b.mu.RUnlock()
	if e == nil {
		return nil, fmt.Errorf("blob %s: %w", d, oci.ErrNotFound)
	}
	return e, nil
}

func (b *blobs) has(d oci.Digest) bool {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return b.entries[d] != nil
}

func (b *blobs) metadata(d oci.Digest) (metadata, bool) {
	e, err := b.find(d)
	if err != nil {
		return metadata{}, false
	}
	return e.snapshot(), true
}

func (b *blobs) all() []*entry { return b.list(b.entries) }

// list returns the values of the given map, holding b.mu while it reads them.
func (b *blobs) list(entries map[oci.Digest]*entry) []*entry {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return slices.Collect(maps.Values(entries))
}

// An Info describes a committed blob.
type Info struct {
	Digest    oci.Digest
	Size      int64
	MediaType string         // empty if unknown
	Origin    oci.Repository // repository that first supplied the blob; zero if unknown
	Hosted    bool           // the blob is never evicted
	LastUse   time.Time      // accurate to about a minute
	Checked   bool           // all bytes were verified by this process within the scrub interval
}

// Stat describes a committed blob without updating its last-use time. It returns oci.ErrNotFound if the blob is
// missing.
func (b *blobs) Stat(d oci.Digest) (Info, error) {
	e, err := b.find(d)
	if err != nil {
		return Info{}, err
	}

	m := e.snapshot()
	return Info{
		Digest:    d,
		Size:      m.Size,
		MediaType: m.MediaType,
		Origin:    m.Origin,
		Hosted:    m.Hosted,
		LastUse:   time.Unix(e.lastUse.Load(), 0),
		Checked:   b.checker.verified(e),
	}, nil
}

// Each calls f with the digest and size of every committed blob until f returns false. It does not visit blobs added
// during the iteration. f may call methods of the store.
func (b *blobs) Each(f func(d oci.Digest, size int64) bool) { each(b.all(), f) }

// Manifests returns the digests of the blobs that have a media type, which is recorded only for manifests.
func (b *blobs) Manifests() (digests []oci.Digest) {
	for _, e := range b.all() {
		if e.snapshot().MediaType != "" {
			digests = append(digests, e.digest)
		}
	}
	return digests
}

// EachHosted is like Each, but visits only hosted blobs.
func (b *blobs) EachHosted(f func(d oci.Digest, size int64) bool) { each(b.list(b.hosted), f) }

func each(all []*entry, f func(oci.Digest, int64) bool) {
	for _, e := range all {
		if !f(e.digest, e.size()) {
			return
		}
	}
}

// HostedChanges returns a counter that increases whenever the set of hosted blobs changes. Callers use it to detect
// that the result of EachHosted is stale.
func (b *blobs) HostedChanges() uint64 {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return b.hostedChanges
}

// Open opens a committed blob for reading and updates its last-use time. It returns oci.ErrNotFound if the blob is
// missing or its file is inaccessible. The caller must close the Blob.
func (b *blobs) Open(d oci.Digest) (*Blob, error) {
	e, err := b.find(d)
	if err != nil {
		return nil, err
	}

	f, err := b.dir.Open(blobPath(d), os.O_RDONLY)
	if isInaccessible(err) {
		b.hideDenied(e, err)
		err = oci.ErrNotFound
	}
	if errors.Is(err, fs.ErrNotExist) { // deleted concurrently, and possibly stored again
		e, f, err = b.openLocked(d)
	}
	if err != nil {
		return nil, fmt.Errorf("open blob %s: %w", d, err)
	}

	b.touch(e)
	return &Blob{blobs: b, entry: e, file: f, size: e.size()}, nil
}

// openLocked opens a blob's file while holding the digest lock, which prevents concurrent deletion or replacement. If
// the file was deleted manually, openLocked removes the blob from the store and returns oci.ErrNotFound.
func (b *blobs) openLocked(d oci.Digest) (*entry, *os.File, error) {
	defer b.locks.lock(d)()

	e, err := b.find(d)
	if err != nil {
		return nil, nil, oci.ErrNotFound
	}

	f, err := b.dir.Open(blobPath(d), os.O_RDONLY)
	if errors.Is(err, fs.ErrNotExist) {
		b.forget(d)
		return nil, nil, oci.ErrNotFound
	}
	return e, f, err
}

// Touch updates the last-use time of blob d, if present, to delay its eviction. It performs no disk I/O.
func (b *blobs) Touch(d oci.Digest) {
	if e, err := b.find(d); err == nil {
		b.touch(e)
	}
}

// touch sets e's last-use time to now, at most once every lastUseSeconds. savePending later writes the time to the
// index.
func (b *blobs) touch(e *entry) {
	now := time.Now().Unix()
	last := e.lastUse.Load()
	recent := now >= last && now-last < lastUseSeconds
	if recent || !e.lastUse.CompareAndSwap(last, now) {
		return
	}
	b.saveLater(e)
}

// saveLater queues e for the next call to savePending.
func (b *blobs) saveLater(e *entry) {
	b.pendingMu.Lock()
	defer b.pendingMu.Unlock()
	b.pending[e] = struct{}{}
}

// savePending calls saveToIndex for each entry queued by saveLater, unless the blob has since been deleted or replaced.
func (b *blobs) savePending() {
	b.pendingMu.Lock()
	pending := b.pending
	b.pending = make(map[*entry]struct{})
	b.pendingMu.Unlock()

	for e := range pending {
		unlock := b.locks.lock(e.digest)
		if current, err := b.find(e.digest); err == nil && current == e {
			b.saveToIndex(e)
		}
		unlock()
	}
}

// saveToIndex queues an index write with e's last-use time and metadata. The caller must hold the digest's lock, unless
// the store is still opening.
//
// If the metadata file was read or written less than maxFileClockTick ago, saveToIndex defers the metadata to a later
// save. Within that period, the file could change again and keep the same timestamp, and the store would not notice
// that the index entry was stale.
func (b *blobs) saveToIndex(e *entry) {
	e.mu.Lock()
	k := indexedBlob{lastUse: e.lastUse.Load(), stamp: e.stamp, metadata: e.metadata}
	recent := time.Since(e.stampedAt) < maxFileClockTick
	e.mu.Unlock()

	if recent {
		b.saveLater(e)
		k.stamp = stamp{}
		k.metadata = metadata{Size: k.metadata.Size}
	}
	b.index.Put(blobBucket, e.digest.String(), k.marshal())
}

// install moves file into the store as a committed blob with metadata m and piece list l, which must be complete. On a
// disk error, file is left in place. The caller must have verified and synced the file, and must hold the digest's
// lock. For sums, see checker.setVerified.
func (b *blobs) install(l *piece.List, sums *pieceSums, file string, m metadata) error {
	d := l.Digest()
	if old := b.hidden(d); old != nil { // keep the hosted flag and repository links of the replaced blob
		if old.flaw.Load().lacksMetadata {
			_ = b.reload(old) // on error, the assumed metadata applies
		}
		m = m.merged(old.snapshot())
	}

	if err := b.dir.Chmod(file, 0o444); err != nil {
		return err
	}
	if err := b.move(d, file, m); err != nil {
		return errors.Join(err, b.dir.Chmod(file, 0o600))
	}

	e := newEntry(d, m)
	e.stamp = b.stampOf(metadataPath(d))
	e.stampedAt = time.Now()
	b.checker.setVerified(e, l, sums)
	b.add(e)
	return nil
}

// move writes m to the blob's metadata file and renames file to the blob's final path. On success, both changes are
// durable. On a disk error, both are rolled back, unless the blob replaces another copy, whose files must remain.
func (b *blobs) move(d oci.Digest, file string, m metadata) error {
	if err := b.dir.Replace(metadataPath(d), m.marshal(), true); err != nil {
		return err
	}

	err := b.dir.Rename(file, blobPath(d))
	if b.has(d) || b.hidden(d) != nil {
		return cmp.Or(err, b.dir.SyncDir(blobDir(d)))
	}
	if err == nil {
		if err = b.dir.SyncDir(blobDir(d)); err == nil {
			return nil
		}
		err = errors.Join(err, b.dir.Rename(blobPath(d), file))
	}
	return errors.Join(err, b.dir.Remove(metadataPath(d)))
}

// add records e in memory and in the index, replacing any entry with the same digest.
func (b *blobs) add(e *entry) {
	b.mu.Lock()
	if old := b.entries[e.digest]; old != nil {
		b.bytes -= old.size()
		b.oversizeBytes -= b.cfg.oversize(old.size())
	}
	b.entries[e.digest] = e
	delete(b.denied, e.digest)
	b.bytes += e.size()
	b.oversizeBytes += b.cfg.oversize(e.size())
	b.mu.Unlock()

	b.updateHosted(e)
	b.saveToIndex(e)
}

// updateHosted adds e to b.hosted or removes it, according to its hosted flag. Call it after every metadata change. It
// ignores a deleted or replaced entry.
func (b *blobs) updateHosted(e *entry) {
	hosted := e.snapshot().Hosted

	b.mu.Lock()
	defer b.mu.Unlock()

	if b.entries[e.digest] != e {
		return
	}
	if !hosted {
		b.removeHosted(e.digest)
		return
	}

	if b.hosted[e.digest] == nil {
		b.hostedChanges++
		b.hostedBytes += e.size()
		b.oversizeBytes -= b.cfg.oversize(e.size())
	}
	b.hosted[e.digest] = e
}

// removeHosted removes d from the hosted blobs. The caller holds mu.
func (b *blobs) removeHosted(d oci.Digest) {
	if e := b.hosted[d]; e != nil {
		delete(b.hosted, d)
		b.hostedChanges++
		b.hostedBytes -= e.size()
		b.oversizeBytes += b.cfg.oversize(e.size())
	}
}

// remove deletes a committed blob, if it exists. It deletes the blob's metadata file last, so that a crash cannot leave
// a blob without its hosted flag. The in-memory entry is removed even if a disk error occurs. The caller must hold the
// digest's lock.
func (b *blobs) remove(d oci.Digest) error {
	if !b.forget(d) {
		return nil
	}
	if err := b.dir.Remove(blobPath(d)); err != nil {
		return err
	}
	return b.dir.Remove(metadataPath(d))
}

// removeVersion deletes the blob e. It deletes nothing and returns false if e has already been deleted or replaced.
func (b *blobs) removeVersion(e *entry) (bool, error) {
	defer b.locks.lock(e.digest)()
	if current, err := b.find(e.digest); err != nil || current != e {
		return false, nil
	}
	return true, b.remove(e.digest)
}

// forget removes a committed or hidden blob from memory and from the index, but leaves its files on disk. It reports
// whether the blob was found.
func (b *blobs) forget(d oci.Digest) bool {
	if !b.unlist(d) {
		return false
	}
	b.index.Delete(blobBucket, d.String())
	b.index.Delete(listBucket, d.String())
	return true
}

// unlist is like forget, but leaves the index unchanged.
func (b *blobs) unlist(d oci.Digest) bool {
	b.mu.Lock()
	wasHidden := b.denied[d] != nil
	delete(b.denied, d)
	e := b.entries[d]
	if e != nil {
		delete(b.entries, d)
		b.bytes -= e.size()
		b.oversizeBytes -= b.cfg.oversize(e.size())
		b.removeHosted(d)
	}
	b.mu.Unlock()

	b.manifests.remove(d)
	return e != nil || wasHidden
}

// changeMetadata applies change to a committed blob's metadata, and reports whether the blob exists. The caller must
// hold the digest's lock.
//
// If the disk write fails, changeMetadata keeps the change in memory so that pulls can continue. If the change affects
// the hosted flag, which must be durable, changeMetadata discards it and returns ErrNotStored instead.
func (b *blobs) changeMetadata(d oci.Digest, change func(metadata) metadata) (found bool, err error) {
	e, err := b.find(d)
	if err != nil {
		return false, nil
	}

	before := e.snapshot()
	after := change(before)
	if after.Hosted && b.forgetIfDeleted(d) { // a hosted blob must exist on disk
		return false, nil
	}

	if err = b.setMetadata(e, after); err != nil && after.Hosted == before.Hosted {
		b.cacheMetadata(e, after, stamp{})
		return true, nil
	}
	return true, err
}

// setMetadata durably writes m to e's metadata file, then updates memory and the index. It does nothing if the metadata
// is unchanged. On a disk error it raises an alarm, keeps the old metadata and returns ErrNotStored. The caller must
// hold the digest's lock.
func (b *blobs) setMetadata(e *entry, m metadata) error {
	if e.snapshot().equal(m) {
		return nil
	}

	err := b.dir.Replace(metadataPath(e.digest), m.marshal(), true)
	if err == nil {
		err = b.dir.SyncDir(blobDir(e.digest))
	}
	if err != nil {
		b.cacheMetadata(e, e.snapshot(), stamp{}) // clear the stamp, as the metadata file may have changed
		b.alarm.raise("cannot write metadata", err)
		return fmt.Errorf("change metadata of blob %s: %w: %w", e.digest, ErrNotStored, err)
	}

	b.cacheMetadata(e, m, b.stampOf(metadataPath(e.digest)))
	return nil
}

// cacheMetadata stores m as e's metadata in memory and in the index. The file argument identifies the metadata file's
// version, and is zero if unknown.
func (b *blobs) cacheMetadata(e *entry, m metadata, file stamp) {
	e.mu.Lock()
	e.metadata = m
	e.stamp = file
	e.stampedAt = time.Now()
	e.mu.Unlock()
	b.updateHosted(e)
	b.saveToIndex(e)
}

// stampOf returns the named file's stamp, or the zero stamp on error.
func (b *blobs) stampOf(name string) stamp {
	info, err := b.dir.Stat(name)
	if err != nil {
		return stamp{}
	}
	return stamp{ModTime: info.ModTime().UnixNano(), Size: info.Size()}
}

// DiskUsage implements eviction.Pool.
func (b *blobs) DiskUsage() eviction.Usage {
	b.mu.RLock()
	defer b.mu.RUnlock()
	hardLinked, oversize := b.hardLinkedBytes()
	return eviction.Usage{
		Cached:   b.bytes - b.hostedBytes - hardLinked,
		Oversize: b.oversizeBytes - oversize,
		Hosted:   b.hostedBytes,
	}
}

// Candidates implements eviction.Pool. It returns the blobs that are neither hosted nor hard-linked.
func (b *blobs) Candidates() []eviction.Candidate {
	b.mu.RLock()
	defer b.mu.RUnlock()

	all := make([]eviction.Candidate, 0, len(b.entries))
	for d, e := range b.entries {
		_, hardLinked := b.hardLinked[d]
		if m := e.snapshot(); !m.Hosted && !hardLinked {
			all = append(all, eviction.Candidate{
				Digest:   d,
				Size:     m.Size,
				LastUse:  e.lastUse.Load(),
				Manifest: m.MediaType != "",
				Version:  e,
			})
		}
	}

	return all
}

// Evict implements eviction.Pool. It skips a blob that has been replaced, hard-linked or marked as hosted since
// Candidates returned it.
func (b *blobs) Evict(c eviction.Candidate) (bool, error) {
	defer b.locks.lock(c.Digest)()
	e, err := b.find(c.Digest)
	b.mu.RLock()
	_, hardLinked := b.hardLinked[c.Digest]
	b.mu.RUnlock()
	if err != nil || e != c.Version || e.snapshot().Hosted || hardLinked {
		return false, nil
	}
	return true, b.remove(c.Digest)
}
