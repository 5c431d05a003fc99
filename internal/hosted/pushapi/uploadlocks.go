package pushapi

import (
	"context"
	"sync"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// uploadLocks ensures that only one request at a time writes to an upload. A new request takes the upload over from
// one that still waits for its client: the client has probably lost that connection and is resuming.
type uploadLocks struct {
	mu    sync.Mutex
	locks map[uploadKey]*uploadLock
}

type uploadKey struct {
	repo oci.Repository
	id   string
}

// uploadLock is held by the request that writes to an upload.
type uploadLock struct {
	body     *requestBody
	opened   chan struct{} // closed when upload is set
	released chan struct{} // closed when the lock is released

	upload hosted.Upload // nil while it is not open; guarded by uploadLocks.mu
}

// lock acquires the lock of an upload for the request with body b. If another request holds the
// lock, lock interrupts it and waits for the release. The caller must call unlock.
func (t *uploadLocks) lock(ctx context.Context, key uploadKey, b *requestBody) (*uploadLock, error) {
	mine := &uploadLock{body: b, opened: make(chan struct{}), released: make(chan struct{})}
	for {
		t.mu.Lock()
		other := t.locks[key]
		if other == nil {
			if t.locks == nil {
				t.locks = make(map[uploadKey]*uploadLock)
			}
			t.locks[key] = mine
			t.mu.Unlock()
			return mine, nil
		}
		t.mu.Unlock()
		other.body.interrupt()
		select {
		case <-other.released:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// setUpload stores the open upload u in its lock, so that offset can read its size. The caller must call closed before
// it closes u.
func (t *uploadLocks) setUpload(mine *uploadLock, u hosted.Upload) (closed func()) {
	t.mu.Lock()
	mine.upload = u
	t.mu.Unlock()
	close(mine.opened)
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		mine.upload = nil
	}
}

// offset returns the current size of an upload that another request is writing to. It returns false if there is no
// writer, or if the writer is idle, in which case the same client has probably reconnected. It may block until the
// writer has opened the upload or ctx is done.
func (t *uploadLocks) offset(ctx context.Context, key uploadKey) (int64, bool) {
	t.mu.Lock()
	held := t.locks[key]
	t.mu.Unlock()
	if held == nil {
		return 0, false
	}
	select {
	case <-held.opened:
	case <-held.released:
	case <-ctx.Done():
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if held.upload != nil && !held.body.isIdle() {
		return held.upload.Offset(), true
	}
	return 0, false
}

// unlock releases the lock of an upload and wakes the requests that wait for it.
func (t *uploadLocks) unlock(key uploadKey, mine *uploadLock) {
	t.mu.Lock()
	delete(t.locks, key)
	t.mu.Unlock()
	close(mine.released)
}
