// Package eviction keeps a blob store within its disk budget.
//
// Start with Space, which reserves space before data is written and evicts blobs when space runs out. Each Pool reports
// its usage and deletes its own files. The compare function defines the eviction order.
//
// Cached and hosted blobs have separate budgets. Hosted blobs are never evicted, and cached blobs are evicted to make
// room for them.
//
// A new cached blob is accepted whenever the disk has room, even if the cache then temporarily exceeds its size limit.
// Rejecting the blob would prevent the node from sharing it, so every host might have to download it separately.
//
// A reservation is released only after a pool counts the new blob, so that another writer cannot claim the same space.
// The blob is therefore briefly counted twice, as it is when it moves between pools, and a concurrent eviction may
// delete more blobs than necessary.
//
// A Space is safe for concurrent use.
package eviction

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	maxBatch     = 64       // maximum number of blobs per MayEvict call
	reclaimBytes = 64 << 20 // bytes to free when the disk fills up unexpectedly

	// recentUse is how long a blob is considered recently used. Other hosts are likely to need recently used blobs
	// during a rollout.
	recentUse = 10 * time.Minute
)

// A Config specifies a Space's limits and callbacks. Limits are in bytes, and 0 disables a limit.
type Config struct {
	MaxCached, MaxHosted         int64
	MinFreeCached, MinFreeHosted int64   // free bytes to leave on the file system
	HighMark, LowMark            float64 // fractions of MaxCached at which Evict starts and stops
	// Floor is the cache size that is allowed even when disk space is low. Up to this size, the free space requirement
	// is MinFreeFloor instead of MinFreeCached. Blobs protected by Keep do not count toward Floor.
	Floor, MinFreeFloor int64

	Free     func() (int64, error)                            // returns the free disk space in bytes
	MayEvict func(context.Context, []oci.Digest) []oci.Digest // approves blobs for eviction; nil approves all
	OnEvict  func(oci.Digest)                                 // called after a committed blob is evicted; may be nil
	// OnRetain, if non-nil, is called for each blob that stays in the store even though MayEvict approved its eviction.
	OnRetain func(oci.Digest)
	Wake     func() // called when Evict should run soon; must not block

	// FreeableHosted and FreeHosted may both be nil; see blobstore.Config.
	FreeableHosted func() int64
	FreeHosted     func(missing func() int64)
}

// A Usage describes the disk space used by a Pool, in bytes.
type Usage struct {
	Cached    int64 // cached blobs, including the full size of active downloads
	Oversize  int64 // portion of Cached used by blobs larger than the cache
	Hosted    int64 // hosted blobs and uploads, including reserved space
	Unwritten int64 // portion of Cached and Hosted not yet written
}

// A Pool is a collection of blobs on disk. Its methods are called with no locks held.
type Pool interface {
	DiskUsage() Usage
	// Candidates returns the evictable blobs in any order. It must exclude hosted blobs.
	Candidates() []Candidate
	// Evict deletes a candidate and reports whether it was deleted. It skips a blob that was replaced or became hosted
	// after the call to Candidates.
	Evict(Candidate) (bool, error)
}

// A Space tracks disk usage across pools and evicts blobs to stay within the configured limits.
type Space struct {
	cfg   Config
	log   *slog.Logger
	pools []Pool

	kept atomic.Pointer[map[oci.Digest]int64] // see Keep

	lastOversize atomic.Pointer[sample] // see LastOversize
	stuck        atomic.Pointer[sample] // cache size after a failed Evict, or nil; see isStuck

	cached, oversize, hosted atomic.Int64 // reserved bytes not yet counted by a pool
	evicted                  atomic.Int64
}

// A sample is a timestamped size in bytes.
type sample struct {
	size int64
	at   time.Time
}

// New returns a Space without pools.
func New(cfg Config, log *slog.Logger) *Space { return &Space{cfg: cfg, log: log} }

// Add adds pools. It must be called before all other methods.
func (s *Space) Add(pools ...Pool) { s.pools = append(s.pools, pools...) }

// Evicted returns the total number of evicted blobs.
func (s *Space) Evicted() int64 { return s.evicted.Load() }

func (s *Space) usage() (sum Usage) {
	for _, pool := range s.pools {
		u := pool.DiskUsage()
		sum.Cached += u.Cached
		sum.Oversize += u.Oversize
		sum.Hosted += u.Hosted
		sum.Unwritten += u.Unwritten
	}
	return sum
}

// excess returns how many cached bytes must be evicted to satisfy both the size limit and the free space minimum.
func (s *Space) excess(share float64) int64 { return max(s.overBudget(share), s.overDisk(share)) }

// overBudget returns how many bytes the cache holds beyond the given fraction of Config.MaxCached. It ignores blobs
// larger than the entire cache, because counting them would evict every other blob.
func (s *Space) overBudget(share float64) int64 {
	if s.cfg.MaxCached == 0 {
		return 0
	}
	u := s.usage()
	return max(0, u.Cached-u.Oversize+s.cached.Load()-int64(share*float64(s.cfg.MaxCached)))
}

// overDisk returns how many cached bytes must be evicted to keep enough disk space free, as described at Config.Floor.
// Pass 1 as share to apply the configured limits, or a smaller fraction to tighten them and leave headroom.
func (s *Space) overDisk(share float64) int64 {
	u := s.usage()
	missing := func(minFree int64) int64 { return s.shortage(u, int64((2-share)*float64(minFree))) }
	over := missing(s.cfg.MinFreeCached)
	if s.cfg.Floor == 0 {
		return over
	}

	aboveFloor := u.Cached + s.cached.Load() + s.oversize.Load() - int64(share*float64(s.cfg.Floor))
	if over > 0 && aboveFloor > 0 { // avoid the full scan in keptBytes if possible
		aboveFloor -= s.keptBytes()
	}

	return max(min(over, aboveFloor), missing(s.cfg.MinFreeFloor))
}

// keptBytes returns the total size of the cached blobs protected by Keep. Like Usage.Cached, it excludes hosted and
// hard-linked blobs.
func (s *Space) keptBytes() (bytes int64) {
	for _, pool := range s.pools {
		for _, c := range pool.Candidates() {
			if s.IsKept(c.Digest) {
				bytes += c.Size
			}
		}
	}
	return bytes
}

// shortage returns how many bytes must be freed to leave minFree bytes on disk after all pending writes. It returns 0
// if minFree is 0 or the free space is unknown.
func (s *Space) shortage(u Usage, minFree int64) int64 {
	if minFree <= 0 {
		return 0
	}
	free, err := s.cfg.Free()
	if err != nil {
		return 0
	}
	return max(0, minFree+u.Unwritten+s.cached.Load()+s.oversize.Load()+s.hosted.Load()-free)
}

// Keep replaces the set of blobs that are protected from eviction. Only the map's keys are used. The caller must not
// modify the map afterwards.
func (s *Space) Keep(blobs map[oci.Digest]int64) { s.kept.Store(&blobs) }

// IsKept reports whether Keep protects a blob.
func (s *Space) IsKept(d oci.Digest) (kept bool) {
	if blobs := s.kept.Load(); blobs != nil {
		_, kept = (*blobs)[d]
	}
	return kept
}

// Capacity returns the maximum cache size in bytes, given the current free disk space.
func (s *Space) Capacity() int64 {
	capacity := int64(math.MaxInt64)
	if free, err := s.cfg.Free(); err == nil {
		u := s.usage()
		all := u.Cached + free - u.Unwritten
		capacity = all - s.cfg.MinFreeCached
		if s.cfg.Floor > 0 {
			capacity = min(max(capacity, s.cfg.Floor), all-s.cfg.MinFreeFloor)
		}
	}

	if s.cfg.MaxCached > 0 {
		capacity = min(capacity, s.cfg.MaxCached)
	}
	return max(0, capacity)
}

// Full reports whether the cache is over budget or free disk space is below the minimum.
func (s *Space) Full() bool { return s.excess(1) > 0 }

// Reserve reserves need bytes of cache space, evicting blobs if necessary. It never evicts the blob identified by keep.
// Call release once a pool's Usage includes the reserved bytes. The caller must not hold any blob's lock.
//
// Reserve fails only if the disk is too full, in which case release is a no-op. A blob larger than Config.MaxCached is
// accepted, but is evicted after its download.
func (s *Space) Reserve(need int64, keep oci.Digest) (release func(), err error) {
	counter := &s.cached
	if s.isOversize(need) {
		counter = &s.oversize
		s.lastOversize.Store(&sample{need, time.Now()})
	}

	release, err = s.reserve(counter, need, keep, func() int64 { return s.overDisk(1) })
	if err != nil {
		return release, fmt.Errorf("%w: the disk is nearly full (see cache.min_free and cache.floor)", err)
	}

	s.Trim(keep)
	return release, nil
}

// Trim evicts blobs until the cache fits within Config.MaxCached, if possible. It never evicts the blob with the given
// digest. The caller must not hold any blob's lock.
func (s *Space) Trim(keep oci.Digest) {
	if over := s.overBudget(1); over > 0 {
		s.cfg.Wake() // ask Evict to free additional headroom
		s.free(slices.DeleteFunc(s.candidates(keep), func(c Candidate) bool { return s.isOversize(c.Size) }), over)
	}
}

func (s *Space) isOversize(size int64) bool { return s.cfg.MaxCached > 0 && size > s.cfg.MaxCached }

// LastOversize returns the size in bytes of the most recent blob that exceeded Config.MaxCached, or 0 if none did in
// the past day.
func (s *Space) LastOversize() int64 {
	last := s.lastOversize.Load()
	if last == nil || time.Since(last.at) > 24*time.Hour {
		return 0
	}
	return last.size
}

// ReserveHosted is like Reserve, but for hosted blobs and uploads. It also fails if the reservation would exceed
// Config.MaxHosted.
func (s *Space) ReserveHosted(need int64) (release func(), err error) {
	if err := s.checkHostedLimit(need); err != nil {
		return func() {}, err
	}
	return s.reserve(&s.hosted, need, oci.Digest{}, func() int64 { return s.shortage(s.usage(), s.cfg.MinFreeHosted) })
}

// CheckHosted returns an error if need more bytes of hosted data would not fit even after eviction and FreeHosted. It
// reserves and deletes nothing.
func (s *Space) CheckHosted(need int64) error {
	missing := s.missingHosted(need)
	if missing == 0 {
		return nil
	}
	if s.cfg.FreeableHosted != nil && s.cfg.FreeableHosted() >= missing {
		return nil
	}
	if err := s.checkHostedLimit(need); err != nil {
		return err
	}
	return noSpace(need, missing)
}

// missingHosted returns how many hosted bytes must be deleted before need more bytes fit, even with an empty cache.
func (s *Space) missingHosted(need int64) int64 {
	over := s.shortage(s.usage(), s.cfg.MinFreeHosted+need)
	if over > 0 {
		over -= sizeOf(s.candidates(oci.Digest{}))
	}
	return max(0, over, s.overHostedLimit(need))
}

// FreeHosted calls Config.FreeHosted if need more bytes of hosted data would not fit otherwise. It reports whether they
// fit now, although they did not before.
func (s *Space) FreeHosted(need int64) (retry bool) {
	missing := func() int64 { return s.missingHosted(need) }
	if s.cfg.FreeHosted == nil || missing() == 0 {
		return false
	}
	s.cfg.FreeHosted(missing)
	return missing() == 0
}

// FreeHostedIfFull calls Config.FreeHosted for need bytes if cause is a disk-full error, and reports whether the caller
// should retry the failed write.
func (s *Space) FreeHostedIfFull(cause error, need int64) (retry bool) {
	if s.cfg.FreeHosted == nil || !disk.Full(cause) {
		return false
	}
	target := s.cfg.FreeableHosted() - need
	s.cfg.FreeHosted(func() int64 { return s.cfg.FreeableHosted() - target })
	return s.cfg.FreeableHosted() <= target
}

func (s *Space) overHostedLimit(need int64) int64 {
	if s.cfg.MaxHosted == 0 {
		return 0
	}
	return s.usage().Hosted + s.hosted.Load() + need - s.cfg.MaxHosted
}

func (s *Space) checkHostedLimit(need int64) error {
	if s.overHostedLimit(need) > 0 {
		return fmt.Errorf("storing %d more bytes would exceed the %d-byte limit for hosted blobs",
			need, s.cfg.MaxHosted)
	}
	return nil
}

// reserve adds need to counter, calls excess to find out how many bytes must be freed, and evicts blobs to free them.
// It never evicts the blob identified by keep. The caller must call release.
//
// If there are not enough evictable blobs, reserve evicts nothing, cancels the reservation and returns an error.
func (s *Space) reserve(
	counter *atomic.Int64, need int64, keep oci.Digest, excess func() int64,
) (release func(), err error) {
	counter.Add(need)
	release = func() { counter.Add(-need) }

	over := excess()
	if over == 0 {
		return release, nil
	}

	s.cfg.Wake() // ask Evict to free headroom so that the next caller need not wait
	if all := s.candidates(keep); sizeOf(all) >= over {
		s.free(all, over)
		over = excess()
	}

	if over > 0 {
		release()
		return func() {}, noSpace(need, over)
	}
	return release, nil
}

func noSpace(need, missing int64) error {
	return fmt.Errorf("no space for a blob of %s (another %s is needed)", size(need), size(missing))
}

func size(bytes int64) string { return humanize.IBytes(uint64(bytes)) }

// free evicts candidates in order until it has freed the given number of bytes or no candidates remain. It returns the
// number of bytes freed.
func (s *Space) free(all []Candidate, bytes int64) (freed int64) {
	for _, c := range all {
		if freed >= bytes {
			break
		}
		if s.evict(c) {
			freed += c.Size
		}
	}
	return freed
}

// ReclaimIfFull evicts some blobs if cause is a disk-full error, and reports whether the caller should retry the failed
// write. It never evicts the blob with the given digest.
func (s *Space) ReclaimIfFull(cause error, keep oci.Digest) (retry bool) {
	return disk.Full(cause) && s.free(s.candidates(keep), reclaimBytes) > 0
}

// Evict shrinks the cache to Config.LowMark when the cache exceeds Config.HighMark or free disk space is low. It stops
// early if ctx is done. Deletion errors are only logged.
//
// Evict starts with the least recently used half of the cache, deleting only partial blobs and blobs that other nodes
// also store. If that is not enough, it deletes other blobs in LRU order. Recently used blobs are evicted only if the
// cache is over its size limit or free space is below the minimum.
func (s *Space) Evict(ctx context.Context) {
	s.evictOversize()
	if s.excess(s.cfg.HighMark) == 0 || s.isStuck() {
		return
	}

	over := s.excess(s.cfg.LowMark)
	over -= s.freeRedundant(ctx, olderHalf(s.candidates(oci.Digest{})), over)
	if ctx.Err() != nil {
		return
	}

	if over > 0 {
		// The remaining blobs may be the farm's last copies, so evict recently used blobs only if a hard limit is
		// exceeded.
		old, recent := splitAt(s.candidates(oci.Digest{}), time.Now().Add(-recentUse))
		if s.free(old, over) < over {
			s.free(recent, s.excess(1))
		}
	}

	s.stuck.Store(nil)
	if s.excess(s.cfg.HighMark) > 0 {
		s.stuck.Store(&sample{s.usage().Cached, time.Now()})
	}
}

// isStuck reports whether eviction recently failed to free enough space and the cache size has not changed since.
// Retrying would only repeat the same Config.MayEvict calls (P10). isStuck always returns false while Full reports
// true.
func (s *Space) isStuck() bool {
	last := s.stuck.Load()
	if last == nil || s.Full() {
		return false
	}
	return last.size == s.usage().Cached && time.Since(last.at) < recentUse
}

// freeRedundant is like free, but evicts a committed blob only if Config.MayEvict approves it. It skips manifests,
// because the node needs them to track which layers are in use.
func (s *Space) freeRedundant(ctx context.Context, all []Candidate, bytes int64) (freed int64) {
	all = slices.DeleteFunc(all, func(c Candidate) bool { return c.Manifest })
	for freed < bytes && len(all) > 0 && ctx.Err() == nil {
		batch := nextBatch(all, bytes-freed)
		all = all[len(batch):]

		allowed := s.mayEvict(ctx, batch)
		for _, c := range batch {
			switch {
			case !c.Partial && !allowed[c.Digest]:
			case s.evict(c):
				freed += c.Size
			case !c.Partial && s.cfg.OnRetain != nil:
				s.cfg.OnRetain(c.Digest)
			}
		}
	}

	return freed
}

// nextBatch returns just enough candidates to free the given number of bytes, but no more than maxBatch candidates. It
// avoids including extra blobs, because the farm stops relying on this node's copy of any blob that Config.MayEvict
// approves.
func nextBatch(all []Candidate, bytes int64) []Candidate {
	n := 0
	for bytes > 0 && n < min(len(all), maxBatch) {
		bytes -= all[n].Size
		n++
	}
	return all[:n]
}

// evictOversize deletes blobs that are larger than the entire cache, unless they are still being downloaded. Active
// transfers are unaffected, because they already have the files open.
func (s *Space) evictOversize() {
	if s.usage().Oversize == 0 {
		return
	}
	for _, c := range s.candidates(oci.Digest{}) {
		if s.isOversize(c.Size) {
			s.evict(c)
		}
	}
}

// mayEvict returns the committed blobs in batch that Config.MayEvict approves for eviction. A nil Config.MayEvict
// approves all of them.
func (s *Space) mayEvict(ctx context.Context, batch []Candidate) map[oci.Digest]bool {
	digests := make([]oci.Digest, 0, len(batch))
	for _, c := range batch {
		if !c.Partial {
			digests = append(digests, c.Digest)
		}
	}

	if s.cfg.MayEvict != nil && len(digests) > 0 {
		digests = s.cfg.MayEvict(ctx, digests)
	}

	allowed := make(map[oci.Digest]bool, len(digests))
	for _, d := range digests {
		allowed[d] = true
	}
	return allowed
}

// evict deletes c, and calls Config.OnEvict unless c is a partial blob. It returns false if the blob has changed or is
// protected by Keep. A disk error is only logged, and the blob still counts as evicted because its pool no longer lists
// it. Open readers are unaffected.
func (s *Space) evict(c Candidate) bool {
	if s.IsKept(c.Digest) {
		return false
	}

	deleted, err := c.pool.Evict(c)
	if err != nil {
		s.log.Error("cannot evict a blob", slog.String("digest", c.Digest.String()), slog.Any("error", err))
	}
	if !deleted {
		return false
	}

	if s.cfg.OnEvict != nil && !c.Partial {
		s.cfg.OnEvict(c.Digest)
	}
	s.evicted.Add(1)
	s.log.Debug("blob evicted", slog.String("digest", c.Digest.String()), slog.Int64("size", c.Size))
	return true
}
