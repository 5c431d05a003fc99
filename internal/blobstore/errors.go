package blobstore

import (
	"errors"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/upload"
)

// Errors that callers distinguish with errors.Is.
var (
	// ErrAlreadyCommitted reports that the store already has the entire blob. Use Store.Open to read it.
	ErrAlreadyCommitted = errors.New("blob is already complete")
	// ErrListConflict reports that the partial blob is open with a different piece list. Call Drop or Fail on it first.
	ErrListConflict = errors.New("partial blob is already open with a different list of piece checksums")
	// ErrNotStored reports that valid data could not be stored, because the disk is full, faulty or read-only, or a
	// size limit was reached.
	ErrNotStored = disk.ErrNotStored
	// ErrHung reports that the disk is not responding; see Store.IsHung. Such an error also matches ErrNotStored.
	ErrHung = disk.ErrHung
	// ErrDropped reports that the partial blob was dropped.
	ErrDropped = errors.New("partial blob was dropped")
	// ErrIncomplete reports that pieces of the partial blob are missing.
	ErrIncomplete = errors.New("pieces of the partial blob are missing")
	// ErrBusy reports that another caller has the upload open.
	ErrBusy = upload.ErrBusy
	// ErrTooManyUploads reports that too many uploads are in progress.
	ErrTooManyUploads = upload.ErrTooMany
	// ErrClosed reports that the store or the partial blob is closed.
	ErrClosed = errors.New("closed")
)

// IsFull reports whether an upload failed with err for lack of space, rather than because the disk is faulty.
func IsFull(err error) bool { return upload.IsFull(err) }

// A LockedError reports that another process has locked the store's directory.
type LockedError = disk.LockedError
