package replicas

import (
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
	"github.com/pullonce/pullonce/internal/support/recent"
)

// localBlobs manages the hosted blobs on this server's disk and tracks when each was last used. A blob is used when it
// is pushed or received, or when this server confirms to a peer that it has a replica. Uses and removals take the same
// lock, so they cannot race.
type localBlobs struct {
	store   *blobstore.Store
	grace   time.Duration
	changed func(oci.Digest)
	started time.Time // uses before this time were not recorded

	spotChecks  *rate.Limiter // bytes
	spotChecked *recent.Set[oci.Digest]

	firstVersion uint64 // random, so that inventory versions are not reused after a restart
	cached       atomic.Pointer[inventory]
	stripes      [64]stripe
}

// A stripe holds the last-use times for a subset of digests.
type stripe struct {
	mu      iolock.Mutex // intentionally held during disk I/O
	lastUse map[oci.Digest]use
	pruneAt int // length of lastUse at which old entries are removed
}

// A use records the last use of a blob.
type use struct {
	at       time.Time
	claimant string // the upload that has claimed the blob, or "" if anything else has used the blob since
}

// minPrune is the number of entries below which a stripe is never pruned.
const minPrune = 256

func newLocalBlobs(store *blobstore.Store, grace time.Duration, changed func(oci.Digest)) *localBlobs {
	l := &localBlobs{
		store:        store,
		grace:        grace,
		changed:      changed,
		started:      time.Now(),
		spotChecks:   newSpotCheckLimiter(),
		spotChecked:  recent.NewSet[oci.Digest](spotCheckInterval),
		firstVersion: rand.Uint64()>>1 + 1,
	}
	for i := range l.stripes {
		l.stripes[i].lastUse = make(map[oci.Digest]use)
	}
	return l
}

// inventory returns this server's inventory. The result is cached until a hosted blob is added or removed.
func (l *localBlobs) inventory() inventory {
	version := l.firstVersion + l.store.HostedChanges() // read first, so a concurrent change invalidates the cache
	if cached := l.cached.Load(); cached != nil && cached.version == version {
		return *cached
	}

	latest := inventory{version: version}
	l.store.EachHosted(func(d oci.Digest, _ int64) bool {
		latest.keys = append(latest.keys, keyOf(d))
		return true
	})
	slices.Sort(latest.keys)

	l.cached.Store(&latest)
	return latest
}

// lock locks and returns the stripe of d. The caller must unlock it.
func (l *localBlobs) lock(d oci.Digest) *stripe {
	s := &l.stripes[keyOf(d)%uint64(len(l.stripes))]
	s.mu.Lock()
	return s
}

// use records that d was just used, by the given upload unless that is "". The record is kept for at least twice the
// grace period, because a slow garbage collection may still need it.
func (s *stripe) use(d oci.Digest, upload string, grace time.Duration) {
	latest := use{at: time.Now()}
	if s.lastUse[d].claimant == upload {
		latest.claimant = upload
	}
	s.lastUse[d] = latest

	if len(s.lastUse) > max(minPrune, s.pruneAt) {
		maps.DeleteFunc(s.lastUse, func(_ oci.Digest, u use) bool {
			return time.Since(u.at) > max(2*grace, time.Hour)
		})
		s.pruneAt = 2 * len(s.lastUse)
	}
}

// markUsed records that d was just used. The blob does not have to be stored yet. If d is being removed, markUsed waits
// for the removal to finish.
func (l *localBlobs) markUsed(d oci.Digest) {
	s := l.lock(d)
	defer s.mu.Unlock()
	s.use(d, "", l.grace)
}

// claim is like markUsed, but lets the upload discard d until anything else uses it.
func (l *localBlobs) claim(d oci.Digest, upload string) {
	s := l.lock(d)
	defer s.mu.Unlock()
	s.lastUse[d] = use{claimant: upload}
	s.use(d, upload, l.grace)
}

// discard is like remove, but keeps d unless only the given upload has used it since its claim.
func (l *localBlobs) discard(d oci.Digest, upload string) error {
	s := l.lock(d)
	defer s.mu.Unlock()
	if s.lastUse[d].claimant != upload {
		return nil
	}
	_, err := l.removeLocked(d, time.Now(), false)
	return err
}

// usedAfter reports whether d may have been used after t.
func (l *localBlobs) usedAfter(d oci.Digest, t time.Time) bool {
	s := l.lock(d)
	defer s.mu.Unlock()
	return l.started.After(t) || s.lastUse[d].at.After(t)
}

// keep marks blob d as hosted and recently used. It returns oci.ErrNotFound if the blob is not in the store.
func (l *localBlobs) keep(d oci.Digest) error { return l.keepFor(d, "") }

// keepFor is like keep, but if the given upload has claimed d, the upload can still discard it.
func (l *localBlobs) keepFor(d oci.Digest, upload string) error {
	s := l.lock(d)
	defer s.mu.Unlock()

	blob, err := l.store.Open(d) // Stat would not detect an externally deleted file
	if err != nil {
		return err
	}
	if err := errors.Join(l.store.SetHosted(d, true), blob.Close()); err != nil {
		return err
	}

	s.use(d, upload, l.grace)
	return nil
}

// release demotes the hosted blob d to a cached one, unless it was used at or after t.
func (l *localBlobs) release(d oci.Digest, t time.Time) error {
	s := l.lock(d)
	defer s.mu.Unlock()
	if !s.lastUse[d].at.Before(t) {
		return nil
	}
	return l.store.SetHosted(d, false)
}

// remove deletes the hosted blob d and reports whether it did. It keeps a blob that may have been used after t. Reads
// do not count as uses, but a blob that was read after t is demoted to a cached blob instead of being deleted. So is a
// blob that the store protects from eviction, such as the layer of a pinned upstream image. If dryRun is true, remove
// only reports whether it would delete the blob.
func (l *localBlobs) remove(d oci.Digest, t time.Time, dryRun bool) (bool, error) {
	s := l.lock(d)
	defer s.mu.Unlock()

	if l.started.After(t) || s.lastUse[d].at.After(t) {
		return false, nil
	}
	return l.removeLocked(d, t, dryRun)
}

// removeLocked implements remove for an unused blob. The caller must have locked the stripe of d.
func (l *localBlobs) removeLocked(d oci.Digest, t time.Time, dryRun bool) (bool, error) {
	info, _ := l.store.Stat(d)
	if !info.Hosted && !l.store.IsQuarantined(d) { // the blob has gone meanwhile
		return false, nil
	}

	staysCached := info.Hosted && (info.LastUse.After(t) || l.store.IsKept(d))
	if dryRun {
		return !staysCached, nil
	}
	if staysCached {
		return false, l.store.SetHosted(d, false)
	}

	if err := l.store.Delete(d); err != nil {
		return false, err
	}
	l.changed(d)
	return true, nil
}
