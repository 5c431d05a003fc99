package blobstore

import (
	"bytes"
	"errors"
	"fmt"
	"os"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// partialMagic is the state file header. Increment its version number when the format changes.
const partialMagic = "pullonce partial 4\n"

// maxStateBytes limits the size of a state file. It allows for the largest piece list plus repository links.
const maxStateBytes = 64 << 20

// A partialState is the content of a partial blob's state file. It lists only pieces that have already been synced to
// disk.
type partialState struct {
	list     *piece.List
	has      *piece.Bitmap
	metadata metadata
}

func (st partialState) marshal() []byte {
	list, err := st.list.MarshalBinary()
	if err != nil {
		panic(fmt.Sprintf("blobstore: cannot encode piece list: %v", err)) // unreachable: encoding does no I/O
	}
	body := disk.AppendPart(nil, list)
	body = disk.AppendPart(body, st.has.Bytes())
	body = append(body, st.metadata.marshal()...)
	return append([]byte(partialMagic), disk.AddChecksum(body)...)
}

var errStateShort = errors.New("partial blob state is truncated")

// parsePartialState decodes a state file, which may be arbitrarily corrupted by a crash or disk fault.
func parsePartialState(raw []byte) (partialState, error) {
	raw, ok := bytes.CutPrefix(raw, []byte(partialMagic))
	if !ok {
		return partialState{}, fmt.Errorf("partial blob state has an unknown format")
	}
	raw, ok = disk.VerifyChecksum(raw)
	if !ok {
		return partialState{}, fmt.Errorf("partial blob state has an invalid checksum")
	}

	rawList, raw, ok1 := disk.CutPart(raw)
	rawBits, raw, ok2 := disk.CutPart(raw)
	if !ok1 || !ok2 {
		return partialState{}, errStateShort
	}

	list, err := piece.UnmarshalList(rawList)
	if err != nil {
		return partialState{}, err
	}

	has, err := piece.BitmapFromBytes(list.Count(), rawBits)
	if err != nil {
		return partialState{}, err
	}

	m, err := parseMetadata(raw)
	if err != nil {
		return partialState{}, err
	}

	return partialState{list: list, has: has, metadata: m}, nil
}

// pieceBytes returns the total size of the given number of pieces. hasLast indicates whether they include the last
// piece, which may be shorter.
func pieceBytes(l *piece.List, pieces int, hasLast bool) int64 {
	bytes := int64(pieces) * l.PieceSize()
	if hasLast {
		_, length := l.Bounds(l.Count() - 1)
		bytes -= l.PieceSize() - length
	}
	return bytes
}

// state returns the content for the state file: the pieces on disk and the metadata. The caller must hold p.mu.
func (p *Partial) state() partialState {
	has := p.set.verified.Clone()
	for i := p.set.resumed.Next(0); i >= 0; i = p.set.resumed.Next(i + 1) {
		has.Set(i)
	}
	return partialState{list: p.list, has: has, metadata: p.metadata}
}

// save writes the state file if it is out of date. It syncs the data first, so that every listed piece survives a power
// failure. It raises an alarm on error.
func (p *Partial) save() error {
	p.saving.Lock()
	defer p.saving.Unlock()

	p.mu.Lock()
	if !p.dirty || p.detached {
		p.mu.Unlock()
		return nil
	}
	st := p.state()
	p.dirty = false
	p.mu.Unlock()

	if err := p.store.dir.Sync(p.file); err != nil {
		p.syncFailed(err)
		return err
	}

	err := p.store.dir.Replace(partialPath(p.list.Digest(), stateSuffix), st.marshal(), true)
	if err != nil {
		p.store.alarm.raise("cannot write the state of a partial blob", err)
		p.mu.Lock()
		p.dirty = true
		p.mu.Unlock()
	}
	return err
}

// syncFailed handles a failure to sync the data file. It marks every piece as unverified, because the kernel may have
// discarded any of the written data.
func (p *Partial) syncFailed(cause error) {
	p.mu.Lock()
	for i := p.set.verified.Next(0); i >= 0; i = p.set.verified.Next(i + 1) {
		p.set.markUnverified(i)
	}
	p.notify()
	p.mu.Unlock()
	p.store.alarm.raise("cannot sync a partial blob", cause)
}

func (p *Partial) createFile() error {
	dir := p.store.dir
	name := partialPath(p.list.Digest(), dataSuffix)
	f, err := dir.Open(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC)
	if err != nil {
		return err
	}

	if err := dir.Truncate(f, p.list.Size()); err != nil {
		_ = f.Close()
		_ = dir.Remove(name)
		return err
	}

	p.file = f
	return nil
}

// addList merges l's midstates into p's piece list. It returns ErrListConflict if the list IDs differ. The caller must
// hold the digest's lock. On any error, addList releases the caller's reference, so the caller must not close p.
func (p *Partial) addList(l *piece.List) error {
	var err error
	if l.ID() != p.list.ID() {
		err = ErrListConflict
	} else if states := l.Midstates(1); len(states) > 0 && l != p.list {
		err = p.list.Extend(1, states)
	}

	if err != nil && p.unref() {
		p.release()
	}
	return err
}

// resume loads previously stored pieces and metadata into p. The pieces are reverified before their first use. If the
// files are corrupt or inconsistent with p's piece list, it deletes them and leaves p.file nil.
func (p *Partial) resume() {
	ps := p.store
	d := p.list.Digest()
	st, err := ps.readState(d)
	if err == nil && st.list.ID() == p.list.ID() {
		_ = p.list.Extend(1, st.list.Midstates(1)) // a conflict is caught by compatibleWith below
	}

	if err == nil && st.compatibleWith(p.list) {
		f, err := ps.dir.Open(partialPath(d, dataSuffix), os.O_RDWR)
		if err == nil {
			if info, err := f.Stat(); err == nil && info.Size() == p.list.Size() {
				p.file = f
				p.set.resumed = st.has
				p.metadata = p.metadata.merged(st.metadata)
				p.dirty = true
				return
			}
			_ = f.Close()
		}
	}

	_ = ps.removeFiles(d)
}

// compatibleWith reports whether a download that uses piece list l may reuse the stored pieces. Both lists must agree
// on the blob size, the piece size and all midstates through the last stored piece.
//
// Mixing pieces from incompatible lists could produce a blob whose digest was never verified. It could also overwrite a
// piece that a client is still reading.
func (st partialState) compatibleWith(l *piece.List) bool {
	if st.list.Size() != l.Size() || st.list.PieceSize() != l.PieceSize() {
		return false
	}
	same := commonMidstates(l, st.list)
	return same == l.Count()-1 || st.has.Next(same) < 0 // the last piece has no midstate; the digest covers it
}

// commonMidstates returns the number of leading midstates that a and b share.
func commonMidstates(a, b *piece.List) (n int) {
	ofA := a.Midstates(1)
	ofB := b.Midstates(1)
	size := a.Digest().New().Size()
	for at := 0; at+size <= min(len(ofA), len(ofB)) && bytes.Equal(ofA[at:at+size], ofB[at:at+size]); at += size {
		n++
	}
	return n
}
