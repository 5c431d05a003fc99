package pushapi

import (
	"context"
	"sync"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// uploadLocks ensures that only one request at a time writes to an upload. A new request preempts a request that is
// still waiting for data, because the client has probably lost its connection and is resuming the upload.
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

	upload hosted.Upload // nil unless the upload is open; guarded by uploadLocks.mu
}

// lock locks an upload on behalf of the request with body b. If another request holds the lock, lock interrupts that
// request and waits for it to unlock. The caller must call unlock.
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

// setUpload attaches u to the lock, so that the offset method can report its progress. Call the returned function
// before closing u.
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

// offset returns the current size of an upload that another request is writing to. It may block until that request has
// opened the upload or ctx is done.
//
// It returns false if there is no writer or the writer is idle. An idle writer has probably lost its connection, so the
// caller should interrupt it.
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

func (t *uploadLocks) unlock(key uploadKey, mine *uploadLock) {
	t.mu.Lock()
	delete(t.locks, key)
	t.mu.Unlock()
	close(mine.released)
}
