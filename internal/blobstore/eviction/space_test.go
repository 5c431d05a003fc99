package eviction_test

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/eviction"
	"github.com/pullonce/pullonce/internal/oci"
)

// A fakePool is an in-memory Pool keyed by blob name. Each blob's digest is the hash of its name.
type fakePool map[string]eviction.Candidate

func digest(name string) oci.Digest { return oci.FromBytes(oci.SHA256, []byte(name)) }

func (p fakePool) DiskUsage() (u eviction.Usage) {
	for _, c := range p {
		u.Cached += c.Size
		if c.Size > 100 {
			u.Oversize += c.Size
		}
	}
	return u
}

func (p fakePool) Candidates() (all []eviction.Candidate) {
	for name, c := range p {
		c.Digest = digest(name)
		c.Version = name
		all = append(all, c)
	}
	return all
}

func (p fakePool) Evict(c eviction.Candidate) (bool, error) {
	_, found := p[c.Version.(string)]
	delete(p, c.Version.(string))
	return found, nil
}

func (p fakePool) names() []string {
	var all []string
	for name := range p {
		all = append(all, name)
	}
	slices.Sort(all)
	return all
}

func newSpace(pool fakePool, change func(*eviction.Config)) *eviction.Space {
	cfg := eviction.Config{
		MaxCached: 100,
		HighMark:  0.9,
		LowMark:   0.5,
		Free:      func() (int64, error) { return 1 << 40, nil },
		Wake:      func() {},
	}
	if change != nil {
		change(&cfg)
	}

	s := eviction.New(cfg, slog.New(slog.DiscardHandler))
	s.Add(pool)
	return s
}

// withDiskRoom returns an option that leaves space for only the given number of additional bytes on the disk.
func withDiskRoom(room int64) func(*eviction.Config) {
	return func(c *eviction.Config) { c.MinFreeCached = 1<<40 - room }
}

// Reserve evicts the least recently used blob first. To break a tie, it prefers partial blobs, then larger blobs.
func TestReserveEvictsInLRUOrder(t *testing.T) {
	pool := fakePool{
		"old":     {Size: 10, LastUse: 1},
		"partial": {Size: 10, LastUse: 2, Partial: true},
		"large":   {Size: 30, LastUse: 2},
		"small":   {Size: 10, LastUse: 2},
		"new":     {Size: 40, LastUse: 3},
	}
	s := newSpace(pool, nil)

	for _, step := range []struct {
		need int64
		want []string
	}{
		{10, []string{"large", "new", "partial", "small"}},
		{20, []string{"large", "new", "small"}},
		{50, []string{"new", "small"}},
		{60, []string{"new"}},
	} {
		release, err := s.Reserve(step.need, oci.Digest{})
		if err != nil || !slices.Equal(pool.names(), step.want) {
			t.Errorf("Reserve(%d) returned %v and left blobs %v; want no error and blobs %v",
				step.need, err, pool.names(), step.want)
		}
		release()
	}
}

func TestReserveEvictsNothingIfBlobCannotFit(t *testing.T) {
	pool := fakePool{"cached": {Size: 10}, "kept": {Size: 60}}
	s := newSpace(pool, withDiskRoom(30))
	for _, need := range []int64{101, 60} {
		if _, err := s.Reserve(need, digest("kept")); err == nil || len(pool) != 2 {
			t.Errorf("Reserve(%d) = %v, blobs = %v; want an error and no evictions", need, err, pool.names())
		}
	}
}

func TestEvictionCannotReclaimReservedSpace(t *testing.T) {
	s := newSpace(fakePool{}, withDiskRoom(100))
	release, err := s.Reserve(60, oci.Digest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Reserve(60, oci.Digest{}); err == nil {
		t.Error("second Reserve(60) with room for 100 bytes = nil; want an error")
	}

	release()
	if _, err := s.Reserve(60, oci.Digest{}); err != nil {
		t.Errorf("Reserve after release = %v; want nil", err)
	}
}

// Evict starts with the older half of the cache and deletes the blobs that the MayEvict callback approves. If it needs
// more space, it deletes the least recently used blobs.
func TestEvictPrefersBlobsApprovedByCallback(t *testing.T) {
	pool := fakePool{}
	for i, name := range []string{"a", "b", "c", "d", "e", "f"} {
		pool[name] = eviction.Candidate{Size: 16, LastUse: int64(i)}
	}
	s := newSpace(pool, func(c *eviction.Config) {
		c.LowMark = 0.7
		c.MayEvict = func(_ context.Context, all []oci.Digest) []oci.Digest {
			return slices.DeleteFunc(all, func(d oci.Digest) bool { return d == digest("a") || d == digest("b") })
		}
	})

	s.Evict(t.Context())
	if got, want := pool.names(), []string{"b", "d", "e", "f"}; !slices.Equal(got, want) {
		t.Errorf("blobs after Evict = %v; want %v", got, want)
	}
}

// Evict keeps manifests if it can free enough space by deleting blobs that other nodes also store. Otherwise, it
// deletes manifests and other blobs alike, least recently used first.
func TestEvictRemovesManifestsOnlyAsFallback(t *testing.T) {
	pool := fakePool{
		"manifest": {Size: 1, LastUse: 1, Manifest: true},
		"a":        {Size: 50, LastUse: 2},
		"b":        {Size: 45, LastUse: 3},
	}

	newSpace(pool, nil).Evict(t.Context())
	if got, want := pool.names(), []string{"b", "manifest"}; !slices.Equal(got, want) {
		t.Errorf("blobs after Evict = %v; want %v", got, want)
	}

	// Refill the cache and make MayEvict reject every blob, which forces Evict to use LRU order.
	pool["a"] = eviction.Candidate{Size: 50, LastUse: 2}
	s := newSpace(pool, func(c *eviction.Config) {
		c.MayEvict = func(context.Context, []oci.Digest) []oci.Digest { return nil }
	})
	s.Evict(t.Context())
	if got, want := pool.names(), []string{"b"}; !slices.Equal(got, want) {
		t.Errorf("blobs after Evict in LRU order = %v; want %v", got, want)
	}
}

// A blob that may be the farm's last copy (MayEvict rejects it) is kept for ten minutes after its last use, unless the
// cache exceeds its size limit.
func TestEvictKeepsLastCopyOfRecentlyUsedBlob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now := time.Now().Unix()
		calls := 0
		pool := fakePool{
			"a": {Size: 20, LastUse: now - 3},
			"b": {Size: 50, LastUse: now - 2},
			"c": {Size: 45, LastUse: now},
		}
		s := newSpace(pool, func(c *eviction.Config) {
			c.MayEvict = func(context.Context, []oci.Digest) []oci.Digest {
				calls++
				return nil
			}
		})

		for range 10 {
			s.Evict(t.Context())
			time.Sleep(time.Minute)
		}
		if got := pool.names(); !slices.Equal(got, []string{"b", "c"}) || calls != 1 {
			t.Errorf("blobs = %v after %d MayEvict calls; want [b c] after 1 call", got, calls)
		}

		s.Evict(t.Context())
		if got := pool.names(); !slices.Equal(got, []string{"c"}) {
			t.Errorf("blobs after ten minutes = %v; want [c]", got)
		}
	})
}

// If Keep protects a blob after it was selected for eviction, the blob stays in the cache and is passed to OnRetain.
func TestEvictCallsOnRetain(t *testing.T) {
	pool := fakePool{"a": {Size: 50, LastUse: 1}, "b": {Size: 45, LastUse: 2}}
	var s *eviction.Space
	var retained []oci.Digest
	s = newSpace(pool, func(c *eviction.Config) {
		c.OnRetain = func(d oci.Digest) { retained = append(retained, d) }
		c.MayEvict = func(_ context.Context, all []oci.Digest) []oci.Digest {
			s.Keep(map[oci.Digest]int64{digest("a"): 50})
			return all
		}
	})

	s.Evict(t.Context())
	if !slices.Equal(pool.names(), []string{"a"}) || !slices.Equal(retained, []oci.Digest{digest("a")}) {
		t.Errorf(`blobs = %v, OnRetain calls = %v; want only blob "a" in each`, pool.names(), retained)
	}
}

func TestOnlyDiskFullErrorsTriggerEviction(t *testing.T) {
	pool := fakePool{"a": {Size: 30}}
	s := newSpace(pool, nil)

	if s.ReclaimIfFull(syscall.EIO, oci.Digest{}) || len(pool) != 1 {
		t.Error("ReclaimIfFull(EIO) returned true or evicted a blob; want false and no eviction")
	}
	if s.ReclaimIfFull(syscall.ENOSPC, digest("a")) {
		t.Error("ReclaimIfFull(ENOSPC) = true when the only blob is protected; want false")
	}
	if !s.ReclaimIfFull(syscall.ENOSPC, oci.Digest{}) || len(pool) != 0 {
		t.Error("ReclaimIfFull(ENOSPC) returned false or kept the blob; want true and an eviction")
	}
}

// When disk space is low, the cache keeps a minimum size (Config.Floor), as long as at least Config.MinFreeFloor bytes
// remain free.
func TestEvictKeepsMinimumCacheOnLowDiskSpace(t *testing.T) {
	free := int64(150)
	pool := fakePool{"old": {Size: 30, LastUse: 1}, "new": {Size: 30, LastUse: 2}}
	s := newSpace(pool, func(c *eviction.Config) {
		c.MaxCached = 0
		c.MinFreeCached = 200
		c.Floor = 80
		c.MinFreeFloor = 100
		c.Free = func() (int64, error) { return free, nil }
	})

	if s.Full() {
		t.Error("Full() = true for a cache below its minimum size; want false")
	}

	s.Evict(t.Context())
	if got, want := pool.names(), []string{"new", "old"}; !slices.Equal(got, want) {
		t.Fatalf("Evict on a cache below its minimum size left blobs %v; want %v", got, want)
	}

	// If the cache exceeds its minimum size, Evict shrinks it to LowMark * Floor (40 bytes) instead of emptying it.
	pool["oldest"] = eviction.Candidate{Size: 30}
	s.Evict(t.Context())
	if got, want := pool.names(), []string{"new"}; !slices.Equal(got, want) {
		t.Fatalf("Evict on a cache above its minimum size left blobs %v; want %v", got, want)
	}

	pool["old"] = eviction.Candidate{Size: 30, LastUse: 1}
	if _, err := s.Reserve(40, oci.Digest{}); err != nil || !slices.Equal(pool.names(), []string{"new"}) {
		t.Errorf(`Reserve(40) returned %v and left blobs %v; want no error and only the blob "new"`, err, pool.names())
	}
	if _, err := s.Reserve(81, oci.Digest{}); err == nil {
		t.Error("Reserve(81) succeeded although low disk space limits the cache to 80 bytes; want an error")
	}

	free = 99
	if _, err := s.Reserve(1, oci.Digest{}); err == nil || !strings.Contains(err.Error(), "cache.min_free") {
		t.Errorf("Reserve with free space below MinFreeFloor = %v; want an error mentioning cache.min_free", err)
	}
}

// Blobs that Keep protects from eviction do not count toward the minimum cache size (Config.Floor).
func TestEvictionFloorExcludesProtectedBlobs(t *testing.T) {
	free := int64(500)
	s := newSpace(fakePool{"kept": {Size: 90}}, func(c *eviction.Config) {
		c.MaxCached = 0
		c.MinFreeCached = 1000
		c.Floor = 80
		c.MinFreeFloor = 100
		c.Free = func() (int64, error) { return free, nil }
	})
	s.Keep(map[oci.Digest]int64{digest("kept"): 90, digest("absent"): 50})

	release, err := s.Reserve(80, oci.Digest{})
	if err != nil {
		t.Errorf("Reserve(80) failed despite a minimum cache size of 80 bytes: %v", err)
	}
	release()

	if _, err := s.Reserve(81, oci.Digest{}); err == nil {
		t.Error("Reserve(81) succeeded although low disk space limits the cache to 80 bytes; want an error")
	}
	if got := s.Capacity(); got != 80 {
		t.Errorf("Capacity = %d; want 80", got)
	}

	free = 100
	if _, err := s.Reserve(1, oci.Digest{}); err == nil {
		t.Error("Reserve(1) succeeded with free disk space at its lower limit (MinFreeFloor); want an error")
	}
}

// A blob larger than the whole cache is accepted without displacing other blobs, and is evicted after its download.
func TestOversizeBlobDoesNotEvictOthers(t *testing.T) {
	pool := fakePool{"old": {Size: 40, LastUse: 1}}
	s := newSpace(pool, nil)
	release, err := s.Reserve(300, oci.Digest{})
	if err != nil || s.LastOversize() != 300 {
		t.Fatalf("Reserve(300) in a 100-byte cache = %v, last oversize blob = %d bytes; want no error and 300 bytes",
			err, s.LastOversize())
	}

	s.Evict(t.Context())
	pool["large"] = eviction.Candidate{Size: 300, LastUse: 2}
	release()
	if s.Evict(t.Context()); !slices.Equal(pool.names(), []string{"old"}) {
		t.Errorf("blobs after Evict = %v; want [old]", pool.names())
	}
}

// Reservations for simultaneous downloads may add up to more than MaxCached.
func TestReserveOvercommitsIfNothingIsEvictable(t *testing.T) {
	s := newSpace(fakePool{}, nil)
	for range 3 {
		if _, err := s.Reserve(90, oci.Digest{}); err != nil {
			t.Errorf("Reserve(90) in a 100-byte cache = %v; want nil", err)
		}
	}
}
