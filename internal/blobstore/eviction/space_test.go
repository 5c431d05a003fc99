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

// blobs is a Pool in memory. Its keys are the contents from which the digests are made.
type blobs map[string]eviction.Candidate

func digest(name string) oci.Digest { return oci.FromBytes(oci.SHA256, []byte(name)) }

func (b blobs) DiskUsage() (u eviction.Usage) {
	for _, c := range b {
		u.Cached += c.Size
		if c.Size > 100 {
			u.Oversize += c.Size
		}
	}
	return u
}

func (b blobs) Candidates() (all []eviction.Candidate) {
	for name, c := range b {
		c.Digest = digest(name)
		c.Version = name
		all = append(all, c)
	}
	return all
}

func (b blobs) Evict(c eviction.Candidate) (bool, error) {
	_, found := b[c.Version.(string)]
	delete(b, c.Version.(string))
	return found, nil
}

func (b blobs) names() []string {
	var all []string
	for name := range b {
		all = append(all, name)
	}
	slices.Sort(all)
	return all
}

func newSpace(b blobs, change func(*eviction.Config)) *eviction.Space {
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
	s.Add(b)
	return s
}

// nearlyFull leaves so many bytes of the disk to the cache.
func nearlyFull(room int64) func(*eviction.Config) {
	return func(c *eviction.Config) { c.MinFreeCached = 1<<40 - room }
}

func TestTheLeastRecentlyUsedBlobGoesFirst(t *testing.T) {
	b := blobs{
		"old":     {Size: 10, LastUse: 1},
		"partial": {Size: 10, LastUse: 2, Partial: true},
		"large":   {Size: 30, LastUse: 2},
		"small":   {Size: 10, LastUse: 2},
		"new":     {Size: 40, LastUse: 3},
	}
	s := newSpace(b, nil)
	for _, step := range []struct {
		need int64
		left []string
	}{
		{10, []string{"large", "new", "partial", "small"}},
		{20, []string{"large", "new", "small"}},
		{50, []string{"new", "small"}},
		{60, []string{"new"}},
	} {
		release, err := s.Reserve(step.need, oci.Digest{})
		if err != nil || !slices.Equal(b.names(), step.left) {
			t.Errorf("Reserve(%d) = %v, left %v; want %v", step.need, err, b.names(), step.left)
		}
		release()
	}
}

func TestNothingIsEvictedForABlobThatCannotFit(t *testing.T) {
	b := blobs{"cached": {Size: 10}, "kept": {Size: 60}}
	s := newSpace(b, nearlyFull(30))
	for _, need := range []int64{101, 60} {
		if _, err := s.Reserve(need, digest("kept")); err == nil || len(b) != 2 {
			t.Errorf("Reserve(%d) = %v, left %v; want an error and both blobs", need, err, b.names())
		}
	}
}

func TestAReservationCountsUntilItIsReleased(t *testing.T) {
	s := newSpace(blobs{}, nearlyFull(100))
	release, err := s.Reserve(60, oci.Digest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Reserve(60, oci.Digest{}); err == nil {
		t.Error("second Reserve = nil; want an error, since both exceed the free space")
	}
	release()
	if _, err := s.Reserve(60, oci.Digest{}); err != nil {
		t.Errorf("Reserve after release = %v; want nil", err)
	}
}

func TestEvictAsksAboutTheOlderHalfAndThenTakesTheOldest(t *testing.T) {
	b := blobs{}
	for i, name := range []string{"a", "b", "c", "d", "e", "f"} {
		b[name] = eviction.Candidate{Size: 16, LastUse: int64(i)}
	}
	s := newSpace(b, func(c *eviction.Config) {
		c.LowMark = 0.7
		c.MayEvict = func(_ context.Context, all []oci.Digest) []oci.Digest {
			return slices.DeleteFunc(all, func(d oci.Digest) bool { return d == digest("a") || d == digest("b") })
		}
	})
	s.Evict(t.Context())
	if got, want := b.names(), []string{"b", "d", "e", "f"}; !slices.Equal(got, want) {
		t.Errorf("left %v; want %v", got, want)
	}
}

func TestAManifestGoesOnlyByAge(t *testing.T) {
	b := blobs{
		"manifest": {Size: 1, LastUse: 1, Manifest: true},
		"a":        {Size: 50, LastUse: 2},
		"b":        {Size: 45, LastUse: 3},
	}
	newSpace(b, nil).Evict(t.Context())
	if got, want := b.names(), []string{"b", "manifest"}; !slices.Equal(got, want) {
		t.Errorf("left %v; want %v", got, want)
	}
}

func TestARecentLastCopyGoesOnlyAboveTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now, questions := time.Now().Unix(), 0
		b := blobs{"a": {Size: 20, LastUse: now - 3}, "b": {Size: 50, LastUse: now - 2}, "c": {Size: 45, LastUse: now}}
		s := newSpace(b, func(c *eviction.Config) {
			c.MayEvict = func(context.Context, []oci.Digest) []oci.Digest {
				questions++
				return nil
			}
		})
		for range 10 {
			s.Evict(t.Context())
			time.Sleep(time.Minute)
		}
		if got := b.names(); !slices.Equal(got, []string{"b", "c"}) || questions != 1 {
			t.Errorf("left %v after %d questions; want b and c after one", got, questions)
		}
		s.Evict(t.Context())
		if got := b.names(); !slices.Equal(got, []string{"c"}) {
			t.Errorf("left %v after ten minutes; want c", got)
		}
	})
}

func TestABlobThatIsPinnedAfterTheQuestionIsReportedAsSpared(t *testing.T) {
	b := blobs{"a": {Size: 50, LastUse: 1}, "b": {Size: 45, LastUse: 2}}
	var s *eviction.Space
	var spared []oci.Digest
	s = newSpace(b, func(c *eviction.Config) {
		c.OnRetain = func(d oci.Digest) { spared = append(spared, d) }
		c.MayEvict = func(_ context.Context, all []oci.Digest) []oci.Digest {
			s.Keep(map[oci.Digest]int64{digest("a"): 50})
			return all
		}
	})
	s.Evict(t.Context())
	if !slices.Equal(b.names(), []string{"a"}) || !slices.Equal(spared, []oci.Digest{digest("a")}) {
		t.Errorf("left %v, spared %v; want the pinned blob in both", b.names(), spared)
	}
}

func TestRelieveFreesSpaceOnlyForAFullDisk(t *testing.T) {
	b := blobs{"a": {Size: 30}}
	s := newSpace(b, nil)
	if s.ReclaimIfFull(syscall.EIO, oci.Digest{}) || len(b) != 1 {
		t.Error("ReclaimIfFull after an I/O error evicted a blob")
	}
	if s.ReclaimIfFull(syscall.ENOSPC, digest("a")) {
		t.Error("ReclaimIfFull evicted the blob that it was to keep")
	}
	if !s.ReclaimIfFull(syscall.ENOSPC, oci.Digest{}) || len(b) != 0 {
		t.Error("ReclaimIfFull on a full disk evicted nothing")
	}
}

func TestASmallCacheStaysOnAFullDisk(t *testing.T) {
	free := int64(150)
	b := blobs{"old": {Size: 30, LastUse: 1}, "new": {Size: 30, LastUse: 2}}
	s := newSpace(b, func(c *eviction.Config) {
		c.MaxCached = 0
		c.MinFreeCached = 200
		c.Floor = 80
		c.MinFreeFloor = 100
		c.Free = func() (int64, error) { return free, nil }
	})
	if s.Full() {
		t.Error("Full = true with a cache below the floor; want false")
	}
	if _, err := s.Reserve(40, oci.Digest{}); err != nil || !slices.Equal(b.names(), []string{"new"}) {
		t.Errorf("Reserve(40) = %v, left %v; want the older blob replaced", err, b.names())
	}
	if _, err := s.Reserve(81, oci.Digest{}); err == nil {
		t.Error("Reserve of more than the floor = nil; want an error")
	}
	free = 99
	if _, err := s.Reserve(1, oci.Digest{}); err == nil || !strings.Contains(err.Error(), "cache.min_free") {
		t.Errorf("Reserve while less than MinFreeFloor is free = %v; want an error that names cache.min_free", err)
	}
}

func TestKeptBlobsInTheCacheDoNotCountAgainstTheFloor(t *testing.T) {
	free := int64(500)
	s := newSpace(blobs{"kept": {Size: 90}}, func(c *eviction.Config) {
		c.MaxCached = 0
		c.MinFreeCached = 1000
		c.Floor = 80
		c.MinFreeFloor = 100
		c.Free = func() (int64, error) { return free, nil }
	})
	s.Keep(map[oci.Digest]int64{digest("kept"): 90, digest("absent"): 50})
	release, err := s.Reserve(80, oci.Digest{})
	if err != nil {
		t.Errorf("Reserve of the whole floor = %v; want nil", err)
	}
	release()
	if _, err := s.Reserve(81, oci.Digest{}); err == nil {
		t.Error("Reserve of more than the floor = nil; want an error")
	}
	if got := s.Capacity(); got != 80 {
		t.Errorf("Capacity = %d; want 80", got)
	}
	free = 100
	if _, err := s.Reserve(1, oci.Digest{}); err == nil {
		t.Error("Reserve that leaves less than MinFreeFloor free = nil; want an error")
	}
}

func TestABlobLargerThanTheCacheIsStoredWhileItArrivesAndEvictsNoOther(t *testing.T) {
	b := blobs{"old": {Size: 40, LastUse: 1}}
	s := newSpace(b, nil)
	release, err := s.Reserve(300, oci.Digest{})
	if err != nil || s.LastOversize() != 300 {
		t.Fatalf("Reserve(300) of a cache of 100 = %v, LastOversize = %d; want nil and 300", err, s.LastOversize())
	}
	s.Evict(t.Context())
	b["large"] = eviction.Candidate{Size: 300, LastUse: 2}
	release()
	if s.Evict(t.Context()); !slices.Equal(b.names(), []string{"old"}) {
		t.Errorf("after Evict: %v; want only the old blob", b.names())
	}
}

func TestBlobsThatArriveTogetherMayExceedTheCache(t *testing.T) {
	s := newSpace(blobs{}, nil)
	for range 3 {
		if _, err := s.Reserve(90, oci.Digest{}); err != nil {
			t.Errorf("Reserve(90) of a cache of 100 = %v; want nil", err)
		}
	}
}
