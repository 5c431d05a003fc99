package blobstore

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/eviction"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// The partials type tracks a store's partial blobs. A partial blob is open while a caller is using it, and closed
// otherwise. A blob's files may be changed only while holding its digest lock.
type partials struct {
	cfg     Config
	dir     *disk.Dir
	locks   *digestLocks
	blobs   *blobs
	space   *eviction.Space
	buffers *pieceBuffers
	alarm   *alarm
	log     *slog.Logger

	corrupted  *atomic.Int64 // number of corrupt pieces found since startup
	rejecting  atomic.Bool   // set when the most recent attempt to store a blob failed
	unverified chan *Partial // work queue for verifyResumed

	mu          sync.RWMutex // acquired after Partial.mu when both are held
	open        map[oci.Digest]*Partial
	closed      map[oci.Digest]*closedPartial
	storeClosed bool
}

// A closedPartial is an immutable summary of a partial blob that is not open.
type closedPartial struct {
	metadata metadata
	bytes    int64 // total size of stored pieces
	lastUse  time.Time
}

// OpenPartial opens or creates the partial blob described by l, evicting other blobs if necessary. Callers share one
// Partial, and each must close it. Pieces from an earlier download are kept if they are all consistent with l. If the
// blob is already open, l's midstates are merged into its piece list.
//
// OpenPartial returns ErrAlreadyCommitted if the blob is committed, ErrListConflict if it is open with a different list
// ID, ErrClosed if the store is closed, and ErrNotStored if the disk cannot store the blob.
func (ps *partials) OpenPartial(l *piece.List) (*Partial, error) {
	d := l.Digest()
	release, noSpace := ps.reserve(l) // must precede locking, because eviction locks other blobs
	defer release()
	if noSpace != nil {
		return nil, ps.reject(noSpace)
	}

	defer ps.locks.lock(d)()

	p, err := ps.acquireOpen(d)
	if p != nil {
		err = p.addList(l)
	}
	if err != nil {
		return nil, fmt.Errorf("open partial blob %s: %w", d, err)
	}
	if p != nil {
		return p, nil
	}

	if _, err := ps.blobs.find(d); err == nil {
		return nil, fmt.Errorf("open partial blob %s: %w", d, ErrAlreadyCommitted)
	}

	p = newPartial(ps, l)
	if ps.takeClosed(d) {
		p.resume()
	}
	if p.file == nil {
		if err := p.createFile(); err != nil {
			return nil, ps.reject(err)
		}
	}

	ps.rejecting.Store(false)
	ps.add(p)
	return p, nil
}

// reject raises the alarm for a blob that cannot be stored, and returns cause wrapped in ErrNotStored.
func (ps *partials) reject(cause error) error {
	ps.rejecting.Store(true)
	ps.alarm.raise("streaming without caching", cause)
	return fmt.Errorf("%w: %w", ErrNotStored, cause)
}

// CheckWritable returns ErrNotStored when the disk has no room for any blob.
func (ps *partials) CheckWritable() error {
	release, err := ps.space.Reserve(1, oci.Digest{})
	release()
	if err != nil {
		return ps.reject(err)
	}
	return nil
}

// Unwritable reports whether the store currently cannot accept blobs, because the disk is hung or has not recovered
// from a failed write. It never blocks.
func (ps *partials) Unwritable() bool { return ps.dir.IsHung() || ps.rejecting.Load() }

// reserve reserves disk space for the blob's missing bytes, evicting other blobs if necessary. The caller must call
// release, even after an error.
func (ps *partials) reserve(l *piece.List) (release func(), err error) {
	d := l.Digest()
	need := l.Size()

	ps.mu.RLock()
	isOpen := ps.open[d] != nil
	if closed := ps.closed[d]; closed != nil {
		need -= closed.bytes
	}
	ps.mu.RUnlock()

	if _, err := ps.blobs.find(d); isOpen || err == nil {
		return func() {}, nil
	}
	return ps.space.Reserve(need, d)
}

// FindPartial opens an existing partial blob, using the piece list saved with it. Call it before creating a new list,
// to avoid downloading the same pieces again. It returns oci.ErrNotFound if there is no usable partial blob. The caller
// must close the Partial.
func (ps *partials) FindPartial(d oci.Digest) (*Partial, error) {
	defer ps.locks.lock(d)()

	if p, err := ps.acquireOpen(d); err != nil || p != nil {
		return p, err
	}

	if ps.takeClosed(d) {
		if st, err := ps.readState(d); err == nil {
			p := newPartial(ps, st.list)
			p.resume()
			if p.file != nil {
				ps.add(p)
				return p, nil
			}
		}
		_ = ps.removeFiles(d)
	}

	return nil, fmt.Errorf("partial blob %s: %w", d, oci.ErrNotFound)
}

// acquireOpen returns a new reference to the open Partial for d, or nil if there is none.
func (ps *partials) acquireOpen(d oci.Digest) (*Partial, error) {
	ps.mu.Lock()
	defer ps.mu.Unlock()

	if ps.storeClosed {
		return nil, ErrClosed
	}

	p := ps.open[d]
	if p != nil {
		p.refs++
	}
	return p, nil
}

// takeClosed removes the entry for d from the ps.closed map and reports whether the entry existed. The blob's files
// stay on disk.
func (ps *partials) takeClosed(d oci.Digest) bool {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	_, ok := ps.closed[d]
	delete(ps.closed, d)
	return ok
}

// add registers p as open, with a reference count of one. If p has resumed pieces, add queues it for background
// verification.
func (ps *partials) add(p *Partial) {
	ps.mu.Lock()
	p.refs = 1
	ps.open[p.list.Digest()] = p
	ps.mu.Unlock()

	if p.set.resumed.Count() > 0 {
		select {
		case ps.unverified <- p:
		default: // if the queue is full, the pieces are verified on first read instead
		}
	}
}

func (ps *partials) removeOpen(p *Partial) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if d := p.list.Digest(); ps.open[d] == p {
		delete(ps.open, d)
	}
}

func (ps *partials) addClosed(st partialState, lastUse time.Time) {
	c := &closedPartial{
		metadata: st.metadata,
		bytes:    pieceBytes(st.list, st.has.Count(), st.has.Has(st.list.Count()-1)),
		lastUse:  lastUse,
	}
	ps.mu.Lock()
	defer ps.mu.Unlock()
	ps.closed[st.list.Digest()] = c
}

// adopt converts the file of a corrupt committed blob into a partial blob. bad is the index of the corrupt piece, the
// only one that must be fetched again. The other pieces are reverified before use.
//
// adopt fails and leaves the file in place if a partial blob with the same digest is open, or if a disk error occurs.
// The caller must hold the digest's lock.
func (ps *partials) adopt(l *piece.List, bad int, m metadata, file string) error {
	d := l.Digest()
	ps.mu.RLock()
	isOpen := ps.open[d] != nil
	ps.mu.RUnlock()
	if isOpen {
		return errors.New("the partial blob is in use")
	}

	st := partialState{list: l, has: piece.FullBitmap(l.Count()), metadata: m}
	st.has.Clear(bad)
	err := ps.dir.Replace(partialPath(d, stateSuffix), st.marshal(), true)
	if err == nil {
		err = ps.dir.Chmod(file, 0o600)
	}
	if err == nil {
		err = ps.dir.Rename(file, partialPath(d, dataSuffix))
	}
	if err != nil {
		return errors.Join(err, ps.dir.Remove(partialPath(d, stateSuffix)))
	}

	ps.addClosed(st, time.Now())
	return nil
}

// PartialDigests returns the digests of closed partial blobs that have pieces on disk.
func (ps *partials) PartialDigests() []oci.Digest {
	ps.mu.RLock()
	defer ps.mu.RUnlock()
	var out []oci.Digest
	for d, c := range ps.closed {
		if c.bytes > 0 {
			out = append(out, d)
		}
	}
	return out
}

// HasPartial reports whether the partial blob d is open or has pieces on disk.
func (ps *partials) HasPartial(d oci.Digest) bool {
	ps.mu.RLock()
	defer ps.mu.RUnlock()
	if ps.open[d] != nil {
		return true
	}
	c := ps.closed[d]
	return c != nil && c.bytes > 0
}

func (ps *partials) metadata(d oci.Digest) (metadata, bool) {
	ps.mu.RLock()
	p := ps.open[d]
	c := ps.closed[d]
	ps.mu.RUnlock()

	switch {
	case p != nil:
		p.mu.Lock()
		defer p.mu.Unlock()
		return p.metadata, true
	case c != nil:
		return c.metadata, true
	}
	return metadata{}, false
}

// changeMetadata applies change to a partial blob's metadata. The state file is updated immediately if the blob is
// closed, or by the next save if it is open. A write failure raises an alarm but is not returned. The caller must hold
// the digest's lock.
func (ps *partials) changeMetadata(d oci.Digest, change func(metadata) metadata) error {
	ps.mu.Lock()
	p := ps.open[d]
	c := ps.closed[d]
	if c != nil {
		ps.closed[d] = &closedPartial{metadata: change(c.metadata), bytes: c.bytes, lastUse: c.lastUse}
	}
	ps.mu.Unlock()

	switch {
	case p != nil:
		p.mu.Lock()
		defer p.mu.Unlock()
		p.metadata = change(p.metadata)
		p.dirty = true
		return nil
	case c == nil:
		return fmt.Errorf("change metadata of blob %s: %w", d, oci.ErrNotFound)
	}

	st, err := ps.readState(d)
	if err != nil {
		return fmt.Errorf("cannot update the metadata of partial blob %s: %w", d, err)
	}

	st.metadata = change(st.metadata)
	if err := ps.dir.Replace(partialPath(d, stateSuffix), st.marshal(), true); err != nil {
		ps.alarm.raise("cannot write the state of a partial blob", err)
	}
	return nil
}

func (ps *partials) allOpen() []*Partial {
	ps.mu.RLock()
	defer ps.mu.RUnlock()
	return slices.Collect(maps.Values(ps.open))
}

// total returns the number of open and closed partial blobs and the total size of their stored pieces.
func (ps *partials) total() (n int, bytes int64) {
	ps.mu.RLock()
	n = len(ps.open) + len(ps.closed)
	for _, c := range ps.closed {
		bytes += c.bytes
	}
	ps.mu.RUnlock()

	for _, p := range ps.allOpen() {
		bytes += p.diskBytes()
	}
	return n, bytes
}

// save writes the state of all open partial blobs that have changed.
func (ps *partials) save() {
	for _, p := range ps.allOpen() {
		_ = p.save() // save raises an alarm on failure
	}
}

// close saves all open partial blobs and makes subsequent opens fail.
func (ps *partials) close() {
	ps.mu.Lock()
	ps.storeClosed = true
	ps.mu.Unlock()
	ps.save()
}

// verifyResumed verifies pieces left by earlier downloads, to detect corruption before peers request them. It runs
// until ctx is done.
func (ps *partials) verifyResumed(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case p := <-ps.unverified:
			for i := 0; i >= 0 && ctx.Err() == nil; {
				i = p.verifyNext(i)
			}
		}
	}
}

// expire deletes non-hosted partial blobs that have been unused for Config.PartialTTL. Errors are only logged.
func (ps *partials) expire() {
	for _, c := range ps.Candidates() {
		if time.Since(c.Version.(*closedPartial).lastUse) <= ps.cfg.PartialTTL {
			continue
		}
		if _, err := ps.Evict(c); err != nil {
			ps.log.Error("cannot remove an expired partial blob", slog.String("digest", c.Digest.String()),
				slog.Any("error", err))
		}
	}
}

// removeClosed deletes the partial blob d if it exists and is not open. The caller must hold the digest's lock.
func (ps *partials) removeClosed(d oci.Digest) error {
	if !ps.takeClosed(d) {
		return nil
	}
	return ps.removeFiles(d)
}

// removeFiles deletes a partial blob's files. It deletes the state file first, so a crash can leave only an orphaned
// data file, which is cleaned up at startup.
func (ps *partials) removeFiles(d oci.Digest) error {
	if err := ps.dir.Remove(partialPath(d, stateSuffix)); err != nil {
		return err
	}
	return ps.dir.Remove(partialPath(d, dataSuffix))
}

// load registers the partial blobs on disk at startup. It deletes all other files in their directory, such as leftovers
// from committed blobs.
func (ps *partials) load() error {
	files, err := ps.dir.List(partialDir)
	if err != nil {
		return err
	}

	for _, f := range files {
		if d, ok := parsePartialName(f.Name(), stateSuffix); ok {
			ps.loadState(d)
		}
	}

	for _, f := range files {
		d, isData := parsePartialName(f.Name(), dataSuffix)
		if !isData {
			d, _ = parsePartialName(f.Name(), stateSuffix)
		}
		if ps.closed[d] == nil {
			ps.dir.RemoveLeftover(path.Join(partialDir, f.Name()), ps.log)
		}
	}

	return nil
}

// loadState registers the partial blob d, unless its files are invalid or the blob is already committed.
func (ps *partials) loadState(d oci.Digest) {
	if _, err := ps.blobs.find(d); err == nil {
		return
	}

	st, err := ps.readState(d)
	if err != nil {
		return
	}

	if info, err := ps.dir.Stat(partialPath(d, dataSuffix)); err == nil && info.Size() == st.list.Size() {
		ps.addClosed(st, info.ModTime())
	}
}

func (ps *partials) readState(d oci.Digest) (partialState, error) {
	raw, err := ps.dir.ReadFile(partialPath(d, stateSuffix), maxStateBytes)
	if err != nil {
		return partialState{}, err
	}
	st, err := parsePartialState(raw)
	if err == nil && st.list.Digest() != d {
		err = fmt.Errorf("the state file for partial blob %s belongs to a different blob (%s)", d, st.list.Digest())
	}
	return st, err
}

// DiskUsage implements eviction.Pool. It counts the full size of each open partial blob in u.Cached, and the bytes that
// are still missing in u.Unwritten.
func (ps *partials) DiskUsage() (u eviction.Usage) {
	ps.mu.RLock()
	for _, c := range ps.closed {
		u.Cached += c.bytes
		u.Oversize += ps.cfg.oversize(c.bytes)
	}
	ps.mu.RUnlock()

	for _, p := range ps.allOpen() {
		u.Cached += p.Size()
		u.Oversize += ps.cfg.oversize(p.Size())
		u.Unwritten += p.Size() - p.diskBytes()
	}
	return u
}

// Candidates implements eviction.Pool. It returns the partial blobs that are neither open nor hosted.
func (ps *partials) Candidates() []eviction.Candidate {
	ps.mu.RLock()
	defer ps.mu.RUnlock()

	all := make([]eviction.Candidate, 0, len(ps.closed))
	for d, c := range ps.closed {
		if !c.metadata.Hosted {
			all = append(all,
				eviction.Candidate{Digest: d, Size: c.bytes, LastUse: c.lastUse.Unix(), Partial: true, Version: c})
		}
	}

	return all
}

// Evict implements eviction.Pool. It skips a blob that has been opened or modified since Candidates returned it.
func (ps *partials) Evict(c eviction.Candidate) (bool, error) {
	defer ps.locks.lock(c.Digest)()
	ps.mu.RLock()
	current := ps.closed[c.Digest]
	ps.mu.RUnlock()
	if current == nil || current != c.Version {
		return false, nil
	}
	return true, ps.removeClosed(c.Digest)
}
