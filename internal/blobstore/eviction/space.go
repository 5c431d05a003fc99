// Package eviction keeps a blob store within its disk budget.
//
// Start with Space, which reserves space before data is written and evicts blobs when space runs out. Each Pool reports
// its usage and deletes its own files. The compare function defines the eviction order.
//
// Cached and hosted blobs have separate budgets. Hosted blobs are never evicted, and cached blobs are evicted to make
// room for them.
//
// The cache size limits what is retained, but only free disk space limits what is admitted. A node that cannot store a
// blob cannot share it either, so every host might have to fetch it separately.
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

	// recentUse is how long after its last use a blob is likely to be needed by other hosts in a rollout.
	recentUse = 10 * time.Minute
)

// A Config specifies a Space's limits and callbacks. Limits are in bytes, and 0 disables a limit.
type Config struct {
	MaxCached, MaxHosted         int64
	MinFreeCached, MinFreeHosted int64   // free bytes to leave on the file system
	HighMark, LowMark            float64 // fractions of MaxCached at which Evict starts and stops
	// Floor is the cache size allowed even when free space is below MinFreeCached, provided that MinFreeFloor bytes
	// remain free. Blobs protected by Keep do not count against it.
	Floor, MinFreeFloor int64

	Free     func() (int64, error)                            // returns the free disk space in bytes
	MayEvict func(context.Context, []oci.Digest) []oci.Digest // approves blobs for eviction; nil approves all
	OnEvict  func(oci.Digest)                                 // called after a whole blob was deleted; may be nil
	// OnRetain is called when a blob is kept although MayEvict approved it; may be nil.
	OnRetain func(oci.Digest)
	Wake     func() // called when Evict should run soon; must not block
}

// A Usage is the disk space of one Pool in bytes.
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
	// Evict deletes a candidate and reports whether it did. It skips a blob that has since been replaced or become
	// hosted.
	Evict(Candidate) (bool, error)
}

// A Space accounts for disk space and frees it.
type Space struct {
	cfg   Config
	log   *slog.Logger
	pools []Pool

	kept atomic.Pointer[map[oci.Digest]int64] // see Keep

	lastOversize atomic.Pointer[sample] // see LastOversize
	stuck        atomic.Pointer[sample] // cache size if Evict last failed to get below the high mark, or nil

	cached, oversize, hosted atomic.Int64 // reserved bytes not yet counted by a pool
	evicted                  atomic.Int64 // number of evicted blobs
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

// excess returns how many bytes of cached blobs must be evicted to meet both limits: see overBudget and overDisk.
func (s *Space) excess(share float64) int64 { return max(s.overBudget(share), s.overDisk(share)) }

// overBudget returns by how many bytes the cache exceeds the fraction share of Config.MaxCached. Blobs larger than the
// cache are not counted: Evict deletes them anyway, so they must not displace all others.
func (s *Space) overBudget(share float64) int64 {
	if s.cfg.MaxCached == 0 {
		return 0
	}
	u := s.usage()
	return max(0, u.Cached-u.Oversize+s.cached.Load()-int64(share*float64(s.cfg.MaxCached)))
}

// overDisk returns how many cached bytes must be evicted to leave Config.MinFreeCached free. A share below 1 adds a
// margin. A cache no larger than share*Config.Floor only has to leave Config.MinFreeFloor free.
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

// keptBytes returns the total size of blobs that would be evictable without Keep. It excludes absent, hosted and
// hard-linked blobs, which are not part of Usage.Cached.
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

// shortage returns the number of bytes that must be freed so that minFree bytes stay free after all promised and
// reserved bytes are written. It returns 0 when there is enough space, when minFree is 0, and when the free space
// cannot be read.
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

// Reserve reserves need bytes for cached blobs, and evicts blobs other than keep if there is no
// space. The caller calls release once a pool counts the bytes; after an error, release does
// nothing. The caller must not hold the lock of any blob.
//
// Reserve fails only when the disk is too full. Blobs that exceed Config.MaxCached are evicted after they have arrived.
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

// Trim evicts blobs other than keep until the cache is within Config.MaxCached, as far as it can. The caller must not
// hold the lock of any blob.
func (s *Space) Trim(keep oci.Digest) {
	if over := s.overBudget(1); over > 0 {
		s.cfg.Wake() // have Evict free additional headroom
		s.free(slices.DeleteFunc(s.candidates(keep), func(c Candidate) bool { return s.isOversize(c.Size) }), over)
	}
}

func (s *Space) isOversize(size int64) bool { return s.cfg.MaxCached > 0 && size > s.cfg.MaxCached }

// LastOversize returns the size in bytes of the last blob that was larger than the cache. It returns 0 if there was
// none in the last day.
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
	if limit := s.cfg.MaxHosted; limit > 0 && s.usage().Hosted+s.hosted.Load()+need > limit {
		return func() {}, fmt.Errorf("storing %d more bytes would exceed the %d-byte limit for hosted blobs",
			need, limit)
	}
	return s.reserve(&s.hosted, need, oci.Digest{}, func() int64 { return s.shortage(s.usage(), s.cfg.MinFreeHosted) })
}

// reserve adds need bytes to a counter of reserved space, and evicts cached blobs, except keep, until excess returns 0.
// The caller must call release. If evicting all candidates would not be enough, reserve evicts none, cancels the
// reservation and returns an error.
func (s *Space) reserve(
	counter *atomic.Int64, need int64, keep oci.Digest, excess func() int64,
) (release func(), err error) {
	counter.Add(need)
	release = func() { counter.Add(-need) }
	over := excess()
	if over == 0 {
		return release, nil
	}
	s.cfg.Wake() // have Evict free headroom so that the next caller need not wait
	if all := s.candidates(keep); sizeOf(all) >= over {
		s.free(all, over)
		over = excess()
	}
	if over > 0 {
		release()
		return func() {}, fmt.Errorf("no space for a blob of %s (another %s is needed)", size(need), size(over))
	}
	return release, nil
}

func size(bytes int64) string { return humanize.IBytes(uint64(bytes)) }

// free evicts candidates in the given order until it has freed at least bytes, or none are left. It
// returns the number of bytes freed.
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

// ReclaimIfFull evicts some blobs other than keep if the write error cause means that the disk is full. It reports
// whether the caller should retry the write.
func (s *Space) ReclaimIfFull(cause error, keep oci.Digest) (retry bool) {
	return disk.Full(cause) && s.free(s.candidates(keep), reclaimBytes) > 0
}

// Evict shrinks the cache to the low mark if it exceeds the high mark or free disk space is low. It first evicts blobs
// in the older half of the cache that other nodes also store, then proceeds in LRU order, sparing recently used blobs
// unless a hard limit is exceeded. It stops early if ctx is done. Deletion errors are only logged.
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
		// These blobs may be the farm's last copies, so evict recently used blobs only if a hard limit is exceeded.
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

// isStuck reports whether Evict recently failed to get below the high mark and the cache size is unchanged, so that
// retrying would only repeat the same Config.MayEvict calls (P10). It returns false if s is full.
func (s *Space) isStuck() bool {
	last := s.stuck.Load()
	if last == nil || s.Full() {
		return false
	}
	return last.size == s.usage().Cached && time.Since(last.at) < recentUse
}

// freeRedundant is like free, but skips the whole blobs that Config.MayEvict does not approve. It also skips manifests,
// because a node needs them to count a request for an image as a use of its layers.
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

// nextBatch returns the shortest prefix of all that frees the given number of bytes, up to maxBatch candidates. The
// batch is kept minimal because Config.MayEvict has a side effect: the farm stops counting on each copy that it
// approves.
func nextBatch(all []Candidate, bytes int64) []Candidate {
	n := 0
	for bytes > 0 && n < min(len(all), maxBatch) {
		bytes -= all[n].Size
		n++
	}
	return all[:n]
}

// evictOversize deletes the completely received blobs that are larger than the cache. Their swarms keep reading from
// the open files.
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

// mayEvict returns the set of whole blobs in batch that Config.MayEvict approves for deletion, or all whole blobs if
// that function is nil.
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

// evict deletes c and calls Config.OnEvict if it is a whole blob. It returns false if the blob has changed or is
// protected by Keep. A disk error is logged, but the blob still counts as evicted. Open readers are unaffected, because
// the kernel retains the data until they close the file.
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
