package upload

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Follower reads an upload while it grows. Because it reads from the file, it never slows the upload down. It is not
// safe for concurrent use, and the caller must close it.
type Follower struct {
	store     *Store
	session   *session
	file      *os.File
	algorithm string
	offset    int64
}

// Follow returns a Follower that reads an in-progress client upload from the beginning. The caller must close the
// Follower. Follow returns oci.ErrNotFound if id is unknown.
func (us *Store) Follow(id string) (*Follower, error) {
	us.mu.Lock()
	se := us.sessions[id]
	us.mu.Unlock()
	if se == nil || se.fromPeer {
		return nil, fmt.Errorf("follow upload %.40q: %w", id, oci.ErrNotFound)
	}

	f, err := us.dir.Open(dataPath(id), os.O_RDONLY)
	if os.IsNotExist(err) { // the upload was committed or removed concurrently
		err = oci.ErrNotFound
	}
	if err != nil {
		return nil, fmt.Errorf("follow upload %s: %w", id, err)
	}

	return &Follower{store: us, session: se, file: f, algorithm: se.algorithm}, nil
}

// Read reads into buf, blocking until data is available. It returns io.EOF once all data has been read and the digest
// is verified. EOF does not imply that the data has been synced to disk. Read returns ErrCancelled if the upload was
// cancelled, or if a rollback discarded data that f has already read.
func (f *Follower) Read(ctx context.Context, buf []byte) (int, error) {
	for {
		n, changed, err := f.available(int64(len(buf)))
		if n > 0 {
			if err := f.store.dir.ReadAt(f.file, buf[:n], f.offset); err != nil {
				return 0, f.wrap(err)
			}
			f.offset += n
			return int(n), nil
		}
		if err != nil {
			return 0, f.wrap(err)
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return 0, f.wrap(context.Cause(ctx))
		}
	}
}

// available returns the number of readable bytes, up to limit. If there are none, it returns either a channel to wait
// on or the error for Read to return.
func (f *Follower) available(limit int64) (n int64, changed <-chan struct{}, err error) {
	se := f.session
	f.store.mu.Lock()
	defer f.store.mu.Unlock()

	complete := !se.digest.IsZero()
	cancelled := se.gone && !complete
	n = min(se.written-f.offset, limit)
	switch {
	case cancelled || n < 0:
		return 0, nil, ErrCancelled
	case n > 0:
		return n, nil, nil
	case complete:
		return 0, nil, io.EOF
	}

	if se.changed == nil {
		se.changed = make(chan struct{})
	}
	return 0, se.changed, nil
}

func (f *Follower) wrap(err error) error {
	if err == io.EOF {
		return err
	}
	return fmt.Errorf("follow upload %s: %w", f.session.id, err)
}

// Algorithm returns the algorithm used to hash incoming data. The committed digest may use a different algorithm.
func (f *Follower) Algorithm() string { return f.algorithm }

// Digest returns the digest of the upload once Read has returned io.EOF.
func (f *Follower) Digest() oci.Digest {
	f.store.mu.Lock()
	defer f.store.mu.Unlock()
	return f.session.digest
}

// Close closes the Follower without affecting the upload.
func (f *Follower) Close() error { return f.file.Close() }
