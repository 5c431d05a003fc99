// Package upload stores blobs while a client or a peer sends them. Neither size nor digest is known until the upload
// ends.
//
// The bytes are hashed as they are written. A client's upload also persists its hash state, so it can resume after a
// restart without rereading the bytes. Commit verifies the digest and hands over the file.
//
// Package blobstore decides where the file goes and how many peers may send at once. A Store is safe for concurrent
// use; Upload and Follower are not.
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
