package replicas

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// A source reads the bytes of a blob in order.
type source interface {
	// Read returns the next bytes, or io.EOF after the last one. It returns 0 and nil when no byte has come for a while, so
	// that the sender can show that it is alive.
	Read(ctx context.Context, buf []byte) (int, error)
	// Digest returns the digest of the blob. It is known after Read has returned io.EOF.
	Digest() oci.Digest
}

// A blobSource reads a complete blob from its file. Pieces that were not checked since the node started are checked first.
type blobSource struct {
	blob   *blobstore.Blob
	reader *blobstore.Reader
	offset int64
}

// openBlob opens blob d for sending. The caller must close the result. It fails with oci.ErrNotFound when this node
// does not have d, and when the file cannot be opened.
func openBlob(store *blobstore.Store, d oci.Digest) (*blobSource, error) {
	b, err := store.Open(d)
	if err != nil {
		return nil, err
	}
	r, err := b.NewReader()
	if err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return &blobSource{blob: b, reader: r}, nil
}

// Read fills buf with the next bytes of the blob and returns their number, or io.EOF after the last one. It blocks
// until the pieces of these bytes have been checked. It fails with an *oci.MismatchError when a piece on disk is
// damaged, when the file cannot be read, and when ctx ends.
func (s *blobSource) Read(ctx context.Context, buf []byte) (int, error) {
	n := int(min(int64(len(buf)), s.blob.Size()-s.offset))
	if n == 0 {
		return 0, io.EOF
	}
	for _, off := range []int64{s.offset, s.offset + int64(n) - 1} { // a message is not longer than a piece
		if err := s.reader.Ready(ctx, off); err != nil {
			return 0, err
		}
	}
	if _, err := s.blob.File().ReadAt(buf[:n], s.offset); err != nil {
		return 0, err
	}
	s.offset += int64(n)
	return n, nil
}

// Digest implements source.
func (s *blobSource) Digest() oci.Digest { return s.blob.Digest() }

// close closes the file. It fails when the file cannot be closed.
func (s *blobSource) close() error { return errors.Join(s.reader.Close(), s.blob.Close()) }

// An uploadSource reads an upload while its client is sending it.
type uploadSource struct {
	*blobstore.Follower
	heartbeat  time.Duration // Read returns after this time without a byte
	timeout    time.Duration // a client that is silent for this long is given up
	lastByteAt time.Time
}

// newUploadSource returns a source that reads the upload of f from its start. The caller must close f.
func newUploadSource(f *blobstore.Follower, cfg Config) *uploadSource {
	return &uploadSource{Follower: f, heartbeat: cfg.StallTimeout / 3, timeout: cfg.CommitTimeout, lastByteAt: time.Now()}
}

// errHeartbeat ends a Read that has waited for uploadSource.heartbeat.
var errHeartbeat = errors.New("no byte has come for a while")

// Read fills buf with the next bytes that the client has sent, or returns io.EOF after the last one. It returns 0 and
// nil when the client has sent nothing for s.heartbeat, so that the caller can send a sign of life. It fails when the
// client has sent nothing for s.timeout, when the upload is cancelled, and when ctx ends.
func (s *uploadSource) Read(ctx context.Context, buf []byte) (int, error) {
	waiting, cancel := context.WithTimeoutCause(ctx, s.heartbeat, errHeartbeat)
	defer cancel()
	n, err := s.Follower.Read(waiting, buf)
	if n > 0 {
		s.lastByteAt = time.Now()
		return n, err
	}
	if errors.Is(err, errHeartbeat) && ctx.Err() == nil && time.Since(s.lastByteAt) < s.timeout {
		return 0, nil
	}
	return 0, err
}
