// Package upload keeps blobs that a client or a peer is sending. Neither their size nor their digest is known before
// the end.
//
// The bytes are hashed while they are written. For the upload of a client, the hash state is on disk too, so that the
// upload continues after a restart without reading the bytes again. At the end Commit verifies the digest and hands the
// file over.
//
// What becomes of the file, and how many peers may send at once, is left to package blobstore. A Store may be shared by
// goroutines; an Upload and a Follower belong to one goroutine each.
package upload

import "errors"

// Errors that callers distinguish with errors.Is.
var (
	// ErrBusy reports that another caller has the upload open.
	ErrBusy = errors.New("upload is in use")
	// ErrTooMany reports that the limit of uploads is reached.
	ErrTooMany = errors.New("too many uploads in progress")
	// ErrClosed reports that the upload was committed, cancelled or closed.
	ErrClosed = errors.New("upload is closed")
	// ErrCancelled reports to a Follower that the upload was cancelled, or has lost bytes that were read already.
	ErrCancelled = errors.New("upload was cancelled")
)
