package transfer

import (
	"context"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// pendingRanges are the parts of blobs that are being read from the upstream for clients that read a range. An upstreamReader does
// not request them again.
type pendingRanges struct {
	mu    sync.Mutex
	units map[unitID]chan struct{} // closed when the read has ended
}

// A unitID stands for the BlockUnit bytes of a blob from off, a multiple of BlockUnit.
type unitID struct {
	digest oci.Digest
	off    int64
}

// begin reserves the n bytes from off for the caller, who reads them and then calls finish; more calls do nothing. When another
// caller reads some of these bytes already, finish is nil, and other is closed when that read ends.
func (r *pendingRanges) begin(d oci.Digest, off, n int64) (finish func(), other <-chan struct{}) {
	done := make(chan struct{})
	r.mu.Lock()
	defer r.mu.Unlock()
	var ids []unitID
	for at := off - off%BlockUnit; at < off+n; at += BlockUnit {
		id := unitID{d, at}
		if theirs, ok := r.units[id]; ok {
			return nil, theirs
		}
		ids = append(ids, id)
	}
	if r.units == nil {
		r.units = make(map[unitID]chan struct{})
	}
	for _, id := range ids {
		r.units[id] = done
	}
	return sync.OnceFunc(func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		for _, id := range ids {
			delete(r.units, id)
		}
		close(done)
	}), done
}

// pending returns a channel that is closed when the read of the unit at off ends, or nil when the unit is not being read.
func (r *pendingRanges) pending(d oci.Digest, off int64) <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	if done, ok := r.units[unitID{d, off}]; ok {
		return done
	}
	return nil
}

// covers reports whether all n bytes from off are in the partial blob or are being read.
func (r *pendingRanges) covers(p *blobstore.Partial, d oci.Digest, off, n int64) bool {
	for at, end := off, off+n; at < end; {
		start := at - at%BlockUnit
		next := min(start+BlockUnit, end)
		if !p.HasBytes(at, next-at) && r.pending(d, start) == nil {
			return false
		}
		at = next
	}
	return true
}

// await blocks until none of the n bytes from off is being read as a range, or until ctx ends. It reports whether it had to
// wait.
func (r *pendingRanges) await(ctx context.Context, d oci.Digest, off, n int64) bool {
	waited := false
	for at := off - off%BlockUnit; at < off+n; at += BlockUnit {
		if done := r.pending(d, at); done != nil {
			waited = true
			select {
			case <-done:
			case <-ctx.Done():
				return true
			}
		}
	}
	return waited
}

// nextRange returns the first piece in [from, to) that is not stored yet, but whose bytes clients' range requests have all
// read or are reading. It returns to when there is none.
func (u *upstreamReader) nextRange(x *exchange, from, to int) int {
	_, data := x.content.get()
	if data.partial == nil {
		return to
	}
	for i := from; i < to; i++ {
		if off, n := x.list.Bounds(i); !data.partial.Has(i) && u.ranges.covers(data.partial, u.s.digest, off, n) {
			return i
		}
	}
	return to
}

// useRange checks and stores piece i from the bytes that clients' range requests have read. While such a read runs, it only
// waits for it. It deletes bytes that are wrong or incomplete. In both cases it returns nil, and the caller must look for the
// gap again.
func (u *upstreamReader) useRange(ctx context.Context, x *exchange, i int) error {
	_, data := x.content.get()
	if data.partial == nil {
		return errOtherList
	}
	off, n := x.list.Bounds(i)
	buf := u.buffer(n)
	defer u.recycle(buf)
	ok, err := data.partial.ReadUnchecked(off, *buf)
	if err == nil && !ok && u.ranges.await(ctx, u.s.digest, off, n) {
		return nil // the caller looks again
	}
	usable := err == nil && ok
	if usable && i < x.list.Known() {
		usable = x.list.Check(i, *buf) == nil
	}
	if !usable {
		data.partial.DropUnchecked(off, n)
		return nil
	}
	return u.usePiece(ctx, x, piece.NewHasher(x.list), i, *buf)
}
