package blobstore

import (
	"cmp"
	"fmt"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

// Commit adds the downloaded blob to the store. It syncs the file, moves it to its final path, and merges o into the
// blob's metadata. Committing a second time has no effect. The caller must still close the Partial.
//
// Commit returns ErrIncomplete if pieces are missing, and ErrNotStored if the write fails. Open readers are not
// interrupted, even if Commit fails.
func (p *Partial) Commit(o Origin) error {
	p.Verify()

	p.writing.Lock()
	defer p.writing.Unlock()

	committed, err := p.checkCommit()
	if err == nil && !committed {
		err = p.install(o)
	}
	if err != nil {
		return fmt.Errorf("commit blob %s: %w", p.list.Digest(), err)
	}
	return nil
}

// checkCommit reports whether p is already committed. It returns an error if p cannot be committed.
func (p *Partial) checkCommit() (committed bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case p.committed:
		return true, nil
	case p.err != nil:
		return false, p.err
	case p.detached:
		return false, ErrClosed
	case !p.set.verified.Full():
		return false, ErrIncomplete
	}
	return false, nil
}

// install syncs p's data file and moves it into the store. On a disk error it returns ErrNotStored, and the Partial
// stays readable. The caller must hold p.writing.
func (p *Partial) install(o Origin) error {
	ps := p.store
	d := p.list.Digest()

	if err := ps.dir.Sync(p.file); err != nil {
		p.syncFailed(err)
		return fmt.Errorf("%w: %w", ErrNotStored, err)
	}
	if !p.Complete() { // a concurrent read may have discarded a piece during the sync
		return ErrIncomplete
	}

	defer ps.locks.lock(d)()
	p.saving.Lock()
	defer p.saving.Unlock()

	p.mu.Lock()
	m := p.metadata.withOrigin(o)
	p.mu.Unlock()
	if old, ok := ps.blobs.metadata(d); ok { // a blob pushed during the pull must stay hosted
		m = m.merged(old)
	}

	if err := ps.blobs.install(p.list, p.sums, partialPath(d, dataSuffix), m); err != nil {
		ps.alarm.raise("cannot commit a blob", err)
		return fmt.Errorf("%w: %w", ErrNotStored, err)
	}
	disk.DropWriteAccess(p.file) // p2pengine will not hard-link a file that is still open for writing

	p.mu.Lock()
	p.committed = true
	p.detached = true
	p.dirty = false
	p.notify()
	p.mu.Unlock()

	ps.removeOpen(p) // must follow install, so that concurrent lookups always find the blob
	p.logNotRemoved(ps.dir.Remove(partialPath(d, stateSuffix)))
	return nil
}

// Fail aborts the download. Readers and writers receive err, or ErrClosed if err is nil. The pieces stay on disk, and
// OpenPartial can resume from them immediately. Every caller must still close the Partial. Fail has no effect after
// Commit, Drop or an earlier Fail.
func (p *Partial) Fail(err error) {
	p.writing.Lock()
	defer p.writing.Unlock()
	defer p.store.locks.lock(p.list.Digest())()
	_ = p.save() // save raises an alarm on failure
	if st, ended := p.abort(cmp.Or(err, ErrClosed)); ended {
		p.store.addClosed(st, time.Now())
	}
}

// Drop aborts the download and deletes its files, even after Fail. Use it when the piece list is invalid or the blob is
// no longer needed. Readers receive ErrDropped, or the error from an earlier Fail. Every caller must still close the
// Partial. Drop does not affect a committed blob.
func (p *Partial) Drop() {
	p.writing.Lock()
	defer p.writing.Unlock()

	ps := p.store
	d := p.list.Digest()
	defer ps.locks.lock(d)()
	p.saving.Lock()
	defer p.saving.Unlock()

	if _, ended := p.abort(ErrDropped); ended {
		p.logNotRemoved(ps.removeFiles(d))
		return
	}

	// An earlier Fail may have allowed another download to start. Delete the files only if they are not in use and
	// still match p's piece list.
	ps.mu.RLock()
	reopened := ps.open[d] != nil
	ps.mu.RUnlock()
	if st, err := ps.readState(d); err == nil && !reopened && st.list.ID() == p.list.ID() {
		p.logNotRemoved(ps.removeClosed(d))
	}
}

// abort marks p as failed with err, wakes its readers and detaches it from its files. It returns p's final state. If p
// was already committed or aborted, abort does nothing and returns false.
func (p *Partial) abort(err error) (last partialState, ended bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.committed || p.err != nil {
		return partialState{}, false
	}

	last = p.state()
	p.err = err
	p.detached = true
	p.notify()
	p.store.removeOpen(p)
	return last, true
}

// Close releases the caller's reference. Stored pieces remain on disk for the next OpenPartial or FindPartial.
func (p *Partial) Close() {
	if !p.unref() {
		return
	}
	unlock := p.store.locks.lock(p.list.Digest())
	p.release()
	unlock()
	p.store.space.Trim(oci.Digest{}) // concurrent downloads may have overfilled the cache
}

// unref decrements the reference count and reports whether it reached zero.
func (p *Partial) unref() bool {
	p.store.mu.Lock()
	defer p.store.mu.Unlock()
	p.refs--
	return p.refs <= 0
}

// release saves and closes p after its last reference is dropped. It does nothing if p has since been reopened. If the
// blob has no pieces and no repository links, release deletes its files. The caller must hold the digest's lock.
func (p *Partial) release() {
	ps := p.store
	ps.mu.Lock()
	if p.refs > 0 || p.closed {
		ps.mu.Unlock()
		return
	}
	p.closed = true
	ended := ps.storeClosed
	ps.mu.Unlock()

	ps.removeOpen(p)
	if !ended {
		_ = p.save() // save raises an alarm on failure
	}

	p.saving.Lock() // wait for any background save to finish
	defer p.saving.Unlock()

	p.mu.Lock()
	last := p.state()
	keep := !p.detached && !ended
	p.detached = true
	p.mu.Unlock()

	_ = p.file.Close()
	switch {
	case !keep:
	case last.has.Count() == 0 && len(last.metadata.RepoLinks) == 0:
		p.logNotRemoved(ps.removeFiles(p.list.Digest()))
	default:
		ps.addClosed(last, time.Now())
	}
}

func (p *Partial) logNotRemoved(err error) {
	if err != nil {
		p.store.log.Error("cannot remove the files of a partial blob", slog.String("digest", p.list.Digest().String()),
			slog.Any("error", err))
	}
}
