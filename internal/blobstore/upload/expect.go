package upload

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// Expect announces that n more bytes will arrive. If they cannot fit, it cancels the upload before they displace any
// cached blobs, and returns the error that Append would return. It reserves nothing, because the data may never arrive.
func (u *Upload) Expect(n int64) error {
	if err := u.usable(); err != nil {
		return u.wrap("append to", err)
	}
	if err := u.checkRoom(n); err != nil {
		return errors.Join(u.wrap("append to", err), u.Cancel())
	}

	u.store.mu.Lock()
	defer u.store.mu.Unlock()
	u.session.expected = u.Offset() + n
	return nil
}

func (u *Upload) checkRoom(n int64) error {
	us := u.store
	limit := int64(piece.MaxBlobSize)
	if !u.session.fromPeer {
		limit = cmp.Or(us.cfg.MaxBytes, limit)
	}
	if n > limit-u.Offset() {
		return fmt.Errorf("%w: the limit is %d bytes", oci.ErrTooLarge, limit)
	}

	need := u.Offset() + n - u.session.reserved - us.idleBytes()
	if need <= 0 {
		return nil
	}
	if err := us.space.CheckHosted(need); err != nil {
		us.alarm("cannot store an upload", err)
		return fmt.Errorf("%w: %w", disk.ErrNotStored, reserveError{err})
	}
	return nil
}

// idleBytes returns the space that Reserve can free by deleting idle uploads.
func (us *Store) idleBytes() (sum int64) {
	us.mu.Lock()
	defer us.mu.Unlock()
	for _, se := range us.sessions {
		if se.isIdle(idleLimit) {
			sum += se.reserved
		}
	}
	return sum
}

// Expected returns the size that the upload will reach according to the last call to Upload.Expect, or 0.
func (f *Follower) Expected() int64 {
	f.store.mu.Lock()
	defer f.store.mu.Unlock()
	return f.session.expected
}
