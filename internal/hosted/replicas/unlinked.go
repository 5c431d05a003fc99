package replicas

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
)

const (
	// linkWithin is how long a blob of an ordinary member stays hosted without a link after the member has used it. A push
	// links a blob as soon as enough nodes have it; see confirmAfter.
	linkWithin = time.Minute
	// maxUnlinked is the number of blobs without a link that one ordinary member may have here: one question to the
	// catalog.
	maxUnlinked = linkedBatch
	// makeRoomTimeout is how long the upload of a client waits for disk space that ordinary members have taken. By then their unlinked
	// blobs have become cached ones, which can be evicted.
	makeRoomTimeout = 3 * linkWithin / 2
)

// errMadeRoom cancels a transfer whose disk space somebody else needs. The sender may try again.
var errMadeRoom = errors.New("the disk space is needed for another blob")

// unlinkedCopies keep ordinary members from filling the space for hosted blobs with blobs that nobody has pushed.
//
// A blob that an ordinary member brings becomes hosted at once, since the push may be waiting for it. If no repository
// links it within linkWithin, it becomes a cached blob, which others displace. Until then it counts against the quota of
// its sender. A member that exceeds its quota has to wait, but a push never fails for that: its blobs are linked soon.
// When space is short, the running transfers of the member that needs most are cancelled first.
type unlinkedCopies struct {
	quota   int64 // bytes for each ordinary member
	catalog Catalog
	timeout time.Duration // for a question to the catalog while a peer waits

	mu        sync.Mutex
	blobs     map[oci.Digest]unlinkedCopy
	transfers map[*transfer]struct{} // of ordinary members, running now
	arriving  map[oci.Digest]int     // number of those transfers that commit a blob now
}

// An unlinkedCopy is a hosted blob that an ordinary member has sent or used, and that may have no link.
type unlinkedCopy struct {
	from    string
	size    int64 // bytes by which it has increased the hosted blobs; 0 when it was hosted before
	lastUse time.Time
}

// A transfer is a blob on its way from an ordinary member to this node.
type transfer struct {
	from   string
	size   func() int64 // bytes of disk space that it takes now
	cancel context.CancelCauseFunc
	ended  chan struct{}
}

func newUnlinkedCopies(cfg Config, catalog Catalog) *unlinkedCopies {
	return &unlinkedCopies{
		quota: cfg.MaxUnlinked, catalog: catalog, timeout: cfg.StallTimeout / 2,
		blobs: make(map[oci.Digest]unlinkedCopy), transfers: make(map[*transfer]struct{}), arriving: make(map[oci.Digest]int),
	}
}

// add records that an ordinary member uses blob d now, and has increased the hosted blobs on this node by size bytes. It
// does nothing when from is "". A blob that is known already keeps its first sender.
func (u *unlinkedCopies) add(d oci.Digest, from string, size int64) {
	if from == "" {
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	c, known := u.blobs[d]
	if !known {
		c.from = from
	}
	c.size, c.lastUse = max(c.size, size), time.Now()
	u.blobs[d] = c
}

// forget stops tracking blobs, so that they no longer count against a quota. It deletes nothing from disk.
func (u *unlinkedCopies) forget(digests ...oci.Digest) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, d := range digests {
		delete(u.blobs, d)
	}
}

// has reports whether an ordinary member has recently sent or offered blob d. That member's push may still link d in the catalog.
func (u *unlinkedCopies) has(d oci.Digest) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	_, ok := u.blobs[d]
	return ok
}

// brought reports whether blob d is hosted here only because an ordinary member has sent or offered it.
func (u *unlinkedCopies) brought(d oci.Digest) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.blobs[d].size > 0
}

// broughtOrArriving reports whether an ordinary member has brought blob d, or whether its transfer is committing d now.
func (u *unlinkedCopies) broughtOrArriving(d oci.Digest) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.blobs[d].size > 0 || u.arriving[d] > 0
}

// beginCommit records that a transfer of an ordinary member is about to make blob d hosted. The caller must call end after add, or
// after a failure. beginCommit does nothing when from is "".
func (u *unlinkedCopies) beginCommit(d oci.Digest, from string) (end func()) {
	if from == "" {
		return func() {}
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.arriving[d]++
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		if u.arriving[d]--; u.arriving[d] == 0 {
			delete(u.arriving, d)
		}
	}
}

// unusedSince returns the blobs that no ordinary member has used after t.
func (u *unlinkedCopies) unusedSince(t time.Time) (old []oci.Digest) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for d, c := range u.blobs {
		if c.lastUse.Before(t) {
			old = append(old, d)
		}
	}
	return old
}

// from returns the blobs that ordinary members have brought and that have no known link yet, and their size in bytes. Blobs that
// were hosted here before do not count. It selects the members for whose ID selected returns true.
func (u *unlinkedCopies) from(selected func(id string) bool) (digests []oci.Digest, bytes int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for d, c := range u.blobs {
		if c.size > 0 && selected(c.from) {
			digests = append(digests, d)
			bytes += c.size
		}
	}
	return digests, bytes
}

// forgetLinked asks the catalog which of the blobs a repository links by now, and stops tracking those blobs in u. It
// deletes nothing from disk. It returns the blobs that are still unlinked. It fails, and changes nothing, when the
// catalog cannot be asked.
func (u *unlinkedCopies) forgetLinked(ctx context.Context, digests []oci.Digest) (unlinked []oci.Digest, err error) {
	linked, err := linkedBlobs(ctx, u.catalog, digests)
	if err != nil {
		return nil, err
	}
	for i, d := range digests {
		if linked[i] {
			u.forget(d)
		} else {
			unlinked = append(unlinked, d)
		}
	}
	return unlinked, nil
}

// allows reports whether the ordinary member from is below its quota of unlinked blobs, in bytes and in number. When the quota is
// used up, allows asks the catalog and stops tracking the blobs that are linked by now. It returns false if the catalog does not
// answer then. It always returns true when from is "".
func (u *unlinkedCopies) allows(ctx context.Context, from string) bool {
	if from == "" {
		return true
	}
	mayBringMore := func() (all []oci.Digest, ok bool) {
		all, bytes := u.from(func(id string) bool { return id == from })
		return all, bytes < u.quota && len(all) < maxUnlinked
	}
	all, ok := mayBringMore()
	if ok {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, u.timeout)
	defer cancel()
	if _, err := u.forgetLinked(ctx, all); err != nil {
		return false
	}
	_, ok = mayBringMore()
	return ok
}

// begin records a transfer from an ordinary member, which makeRoom may cancel. size returns the disk space that the
// transfer takes. The caller must call end when this space is free again or belongs to a blob. begin does nothing when
// from is "".
func (u *unlinkedCopies) begin(from string, size func() int64, cancel context.CancelCauseFunc) (end func()) {
	if from == "" {
		return func() {}
	}
	t := &transfer{from: from, size: size, cancel: cancel, ended: make(chan struct{})}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.transfers[t] = struct{}{}
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.transfers, t)
		close(t.ended)
	}
}

// makeRoom cancels the transfers of the ordinary member whose transfers take the most disk space, and returns them. Call it when a blob
// of need bytes does not fit. from is the blob's sender, or "" for a trusted node or a client of this node. If from is an ordinary
// member, makeRoom cancels only when another member's transfers take more space than those of from plus need.
func (u *unlinkedCopies) makeRoom(from string, need int64) (cancelled []*transfer) {
	u.mu.Lock()
	defer u.mu.Unlock()
	bytes := make(map[string]int64)
	for t := range u.transfers {
		bytes[t.from] += t.size()
	}
	most, limit := "", int64(0)
	if from != "" {
		limit = bytes[from] + need
	}
	for id, n := range bytes {
		if id != from && n > limit {
			most, limit = id, n
		}
	}
	for t := range u.transfers {
		if t.from == most {
			t.cancel(errMadeRoom)
			cancelled = append(cancelled, t)
		}
	}
	return cancelled
}

// soonFree returns the size in bytes of the unlinked blobs of all ordinary members except from. These can soon be evicted. It
// first asks the catalog and stops tracking the blobs that are linked by now. It returns 0 when the catalog cannot be asked.
func (u *unlinkedCopies) soonFree(ctx context.Context, from string) int64 {
	others := func(id string) bool { return id != from }
	ctx, cancel := context.WithTimeout(ctx, u.timeout)
	defer cancel()
	all, _ := u.from(others)
	if _, err := u.forgetLinked(ctx, all); err != nil {
		return 0
	}
	_, bytes := u.from(others)
	return bytes
}

// MakeRoom frees disk space for a client's upload, and reports whether it has freed any. It cancels incoming transfers of ordinary
// members. If there are none, it waits until their blobs without a link become cached ones. It blocks for up to makeRoomTimeout.
func (r *Replicator) MakeRoom(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, makeRoomTimeout)
	defer cancel()
	cancelled := r.local.unlinked.makeRoom("", 0)
	for _, t := range cancelled {
		select {
		case <-t.ended:
		case <-ctx.Done():
			return false
		}
	}
	if len(cancelled) > 0 {
		return true
	}
	for before := r.local.unlinked.soonFree(ctx, ""); before > 0 && sleep.For(ctx, time.Second) == nil; {
		if _, left := r.local.unlinked.from(func(string) bool { return true }); left < before {
			return true
		}
	}
	return false
}

// demoteUnlinked turns blobs of ordinary members that no repository has linked in time into cached ones. It blocks until
// ctx ends and returns the cause. While the catalog cannot be asked, all blobs stay hosted.
func (r *Replicator) demoteUnlinked(ctx context.Context) error {
	for {
		if err := sleep.For(ctx, linkWithin/6); err != nil {
			return err
		}
		// Linked blobs must not count as brought for as long as a member offers them again. After an error, the next round asks.
		brought, _ := r.local.unlinked.from(func(string) bool { return true })
		_, _ = r.local.unlinked.forgetLinked(ctx, brought)
		since := time.Now().Add(-linkWithin)
		unlinked, err := r.local.unlinked.forgetLinked(ctx, r.local.unlinked.unusedSince(since))
		if err != nil {
			r.log.Debug("blobs without a link not found", slog.Any("error", err))
			continue
		}
		for _, d := range unlinked {
			err = errors.Join(err, r.local.demoteUnlinked(d, since, r.cfg.Grace))
		}
		if err != nil {
			r.log.Warn("blobs without a link not demoted to the cache", slog.Any("error", err))
		}
	}
}
