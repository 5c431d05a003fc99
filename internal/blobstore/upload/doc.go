// Package upload stores blobs as they are received from clients and peers, even if their size and digest are not yet
// known.
//
// Start with Store, which creates and resumes uploads. An Upload hashes data as it is written, and Commit verifies the
// digest and hands over the file. Client uploads persist their hash state, so they can resume after a restart without
// rereading the data. A Follower reads an upload in progress.
//
// Callers choose the file's final location and limit concurrent peer uploads. A Store is safe for concurrent use;
// Upload and Follower are not.
package upload

import "errors"

// Errors that callers distinguish with errors.Is.
var (
	// ErrBusy reports that another caller has the upload open.
	ErrBusy = errors.New("upload is in use")
	// ErrTooMany reports that too many uploads are in progress.
	ErrTooMany = errors.New("too many uploads in progress")
	// ErrClosed reports that the upload was committed, cancelled or closed.
	ErrClosed = errors.New("upload is closed")
	// ErrCancelled reports that the upload was cancelled, or that a rollback discarded data that a Follower had read.
	ErrCancelled = errors.New("upload was cancelled")
)
