package blobstore

import (
	"log/slog"
	"os"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

// A faultyDisk calls fault before each operation, and fails the operation if fault returns an error.
type faultyDisk struct {
	disk.Kernel
	fault func(op, name string) error
}

// OpenFaulty opens a store whose disk operations fail whenever fault returns an error. The op argument is one of
// "open", "create", "read", "write", "truncate", "sync" and "rename".
func OpenFaulty(cfg Config, log *slog.Logger, fault func(op, name string) error) (*Store, error) {
	return OpenOn(cfg, log, faultyDisk{fault: fault})
}

// OpenOn opens a store that accesses the disk through the given Syscalls implementation.
func OpenOn(cfg Config, log *slog.Logger, calls disk.Syscalls) (*Store, error) {
	cfg.Syscalls = calls
	return Open(cfg, log)
}

func (d faultyDisk) Open(root *os.Root, name string, flag int) (*os.File, error) {
	op := "open"
	if flag&os.O_CREATE != 0 {
		op = "create"
	}
	if err := d.fault(op, name); err != nil {
		return nil, &os.PathError{Op: "openat", Path: name, Err: err}
	}
	return d.Kernel.Open(root, name, flag)
}

func (d faultyDisk) ReadAt(f *os.File, data []byte, off int64) error {
	if err := d.fault("read", f.Name()); err != nil {
		return &os.PathError{Op: "read", Path: f.Name(), Err: err}
	}
	return d.Kernel.ReadAt(f, data, off)
}

func (d faultyDisk) WriteAt(f *os.File, off int64, parts ...[]byte) error {
	data := slices.Concat(parts...)
	if err := d.fault("write", f.Name()); err != nil {
		_ = d.Kernel.WriteAt(f, off, data[:len(data)/2]) // simulate a partial write
		return &os.PathError{Op: "write", Path: f.Name(), Err: err}
	}
	return d.Kernel.WriteAt(f, off, parts...)
}

func (d faultyDisk) Truncate(f *os.File, size int64) error {
	if err := d.fault("truncate", f.Name()); err != nil {
		return &os.PathError{Op: "truncate", Path: f.Name(), Err: err}
	}
	return d.Kernel.Truncate(f, size)
}

func (d faultyDisk) Sync(f *os.File) error {
	if err := d.fault("sync", f.Name()); err != nil {
		return &os.PathError{Op: "fdatasync", Path: f.Name(), Err: err}
	}
	return d.Kernel.Sync(f)
}

func (d faultyDisk) Rename(root *os.Root, from, to string) error {
	if err := d.fault("rename", to); err != nil {
		return &os.LinkError{Op: "renameat", Old: from, New: to, Err: err}
	}
	return d.Kernel.Rename(root, from, to)
}

// The Reencode functions decode one of the store's on-disk formats and encode the result again.

func ReencodeMetadata(raw []byte) ([]byte, bool) {
	m, err := parseMetadata(raw)
	if err != nil {
		return nil, false
	}
	return m.marshal(), true
}

func ReencodePartialState(raw []byte) ([]byte, bool) {
	st, err := parsePartialState(raw)
	if err != nil {
		return nil, false
	}
	return st.marshal(), true
}

func ReencodeRecord(raw []byte) ([]byte, bool) {
	info, value, ok := parseRecord(raw)
	if !ok {
		return nil, false
	}
	return marshalRecord(info, value), true
}

func ReencodeIndexedBlob(raw []byte) ([]byte, bool) {
	k, ok := parseIndexedBlob(raw)
	if !ok {
		return nil, false
	}
	return k.marshal(), true
}

// StateOf returns p's current state, encoded in the state file format.
func StateOf(p *Partial) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state().marshal()
}

// Stats counts events since the store was opened.
type Stats struct {
	Evicted   int64 // number of evicted blobs
	Corrupted int64 // corrupt pieces found on disk
	Scrubbed  int64 // bytes verified in the background
}

// Stats returns the current counters.
func (s *Store) Stats() Stats {
	return Stats{Evicted: s.space.Evicted(), Corrupted: s.corrupted.Load(), Scrubbed: s.scrubber.bytes.Load()}
}

// LoadWithStatError loads blob d again as Open does, but as if its file's attributes were unreadable.
func LoadWithStatError(s *Store, d oci.Digest, err error) {
	s.unlist(d)
	s.loadFile(d, unreadableEntry{err: err}, nil, nil)
}

type unreadableEntry struct {
	os.DirEntry
	err error
}

func (e unreadableEntry) Info() (os.FileInfo, error) { return nil, e.err }
