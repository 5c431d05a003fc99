package blobstore

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

// minLogged is the size in bytes from which on a metadata file gets a change log. Writing a shorter file costs no more than adding
// to a log.
const minLogged = 16 << 10

// A notesChange is an entry of the change log of a metadata file: new bytes at the end of the note, and the claims as they are now.
// The note of a manifest grows with each tag. With the log, a tag costs the same however many the manifest has.
type notesChange struct {
	Version uint64            `json:"version"` // of the metadata file that was changed
	Note    []byte            `json:"note,omitempty"`
	Claims  map[string][]byte `json:"claims,omitempty"`
}

// changeTo returns the change that turns m into after. ok is false when more than the notes differ, or when after does not
// continue the note of m.
func (m metadata) changeTo(after metadata) (c notesChange, ok bool) {
	rest := after
	rest.Note, rest.Claims = m.Note, m.Claims
	if !m.equal(rest) || !bytes.HasPrefix(after.Note, m.Note) {
		return notesChange{}, false
	}
	return notesChange{m.Version, after.Note[len(m.Note):], after.Claims}, true
}

// marshal returns the change as it is in the log: its length, a checksum, and JSON. applyLog decodes it.
func (c notesChange) marshal() []byte {
	raw, err := json.Marshal(c)
	if err != nil {
		panic(fmt.Sprintf("blobstore: change not encoded: %v", err)) // strings and numbers always can be
	}
	return disk.AppendPart(nil, disk.AddChecksum(raw))
}

// logChange appends the difference between the metadata of e and m to the change log, and syncs the log. It fails when
// the disk does. The caller must hold the digest's lock.
//
// logChange returns false, and writes nothing, when the caller must rewrite the metadata file instead. That happens
// when the metadata file is smaller than minLogged, the log would outgrow it, or anything besides the notes has
// changed.
func (b *blobs) logChange(e *entry, m metadata) (logged bool, err error) {
	e.mu.Lock()
	before, size, end := e.metadata, e.stamp.Size, e.logged
	e.mu.Unlock()
	if size < minLogged {
		return false, nil
	}
	change, ok := before.changeTo(m)
	if !ok {
		return false, nil
	}
	raw := change.marshal()
	if end+int64(len(raw)) > size {
		return false, nil
	}
	if err := b.appendLog(e.digest, end, raw); err != nil {
		return false, fmt.Errorf("add to the change log of %s: %w", e.digest, err)
	}
	e.mu.Lock()
	e.logged = end + int64(len(raw))
	e.mu.Unlock()
	return true, nil
}

// appendLog writes data at the end of a change log, which it creates when end is 0. It returns when
// data is on disk.
func (b *blobs) appendLog(d oci.Digest, end int64, data []byte) error {
	flag := os.O_WRONLY
	if end == 0 {
		flag |= os.O_CREATE | os.O_TRUNC
	}
	f, err := b.dir.Open(changeLogPath(d), flag)
	if err != nil {
		return err
	}
	if err = b.dir.WriteAt(f, end, data); err == nil {
		err = b.dir.Sync(f)
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	if err == nil && end == 0 {
		err = b.dir.SyncDir(blobDir(d))
	}
	return err
}

// applyLog returns m with the changes in raw, the change log of its file. end is the length of the valid part of raw. What follows
// was not acknowledged, or belongs to an earlier version of the file.
func (m metadata) applyLog(raw []byte) (_ metadata, end int64) {
	m.Note = slices.Clone(m.Note)
	for rest := raw; ; {
		part, next, ok := disk.CutPart(rest)
		if !ok {
			break
		}
		part, ok = disk.VerifyChecksum(part)
		var c notesChange
		if !ok || json.Unmarshal(part, &c) != nil || c.Version != m.Version {
			break
		}
		m.Note, m.Claims = append(m.Note, c.Note...), c.Claims
		end, rest = int64(len(raw)-len(next)), next
	}
	m.Note = slices.Clip(m.Note)
	return m, end
}

// writeMetadata writes the metadata file of d, synced, and returns the metadata with its new
// version. The caller must still call SyncDir. After an error the old file and its change log then
// stay. The caller must hold the digest's lock.
func (b *blobs) writeMetadata(d oci.Digest, m metadata) (metadata, error) {
	m.Version = rand.Uint64()
	if err := b.dir.Replace(metadataPath(d), m.marshal(), true); err != nil {
		return m, err
	}
	_ = b.dir.Remove(changeLogPath(d)) // it belongs to the old version, so it does not count any more
	return m, nil
}

// removeMetadata deletes the metadata file of d and its change log.
func (b *blobs) removeMetadata(d oci.Digest) error {
	if err := b.dir.Remove(changeLogPath(d)); err != nil {
		return err
	}
	return b.dir.Remove(metadataPath(d))
}
