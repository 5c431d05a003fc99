package eviction

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Candidate is a blob that may be deleted to free disk space.
type Candidate struct {
	Digest   oci.Digest
	Size     int64 // bytes freed by evicting the blob
	LastUse  int64 // Unix seconds
	Partial  bool  // an incomplete blob that is no longer open
	Manifest bool  // a manifest or an index
	Version  any   // lets Pool.Evict detect that the blob has changed since it was listed

	pool Pool
}

// compare defines the eviction order, returning a negative number if a should be evicted before b. The least recently
// used blob sorts first. Ties are broken by evicting partial blobs first, then larger blobs.
func compare(a, b Candidate) int {
	if c := cmp.Compare(a.LastUse, b.LastUse); c != 0 {
		return c
	}

	if a.Partial != b.Partial {
		if a.Partial {
			return -1
		}
		return 1
	}

	return cmp.Compare(b.Size, a.Size)
}

// candidates returns the evictable blobs in eviction order. It excludes the given digest and all blobs protected by
// Space.Keep.
func (s *Space) candidates(keep oci.Digest) []Candidate {
	var all []Candidate
	for _, pool := range s.pools {
		for _, c := range pool.Candidates() {
			excluded := !keep.IsZero() && c.Digest == keep
			if !excluded && !s.IsKept(c.Digest) {
				c.pool = pool
				all = append(all, c)
			}
		}
	}

	slices.SortFunc(all, compare)
	return all
}

func sizeOf(all []Candidate) (bytes int64) {
	for _, c := range all {
		bytes += c.Size
	}
	return bytes
}

// olderHalf returns the oldest candidates that together make up about half of the total size. The input must be sorted.
func olderHalf(all []Candidate) []Candidate {
	rest := sizeOf(all) / 2
	for i, c := range all {
		if c.Size/2 >= rest {
			return all[:i]
		}
		rest -= c.Size
	}
	return all
}

// splitAt partitions sorted candidates by whether they were last used before t.
func splitAt(all []Candidate, t time.Time) (before, since []Candidate) {
	i := sort.Search(len(all), func(i int) bool { return all[i].LastUse >= t.Unix() })
	return all[:i], all[i:]
}
