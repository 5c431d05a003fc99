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
	Partial  bool  // a closed partial blob
	Manifest bool  // a manifest or an index
	Version  any   // lets Pool.Evict skip a blob that has changed since Candidates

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

// candidates returns all blobs that may be evicted, in the order in which they should be deleted. It excludes the blob
// keep, which may be zero, and the blobs protected by Keep.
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

// olderHalf returns the prefix of the sorted candidates that comes closest to half their total size.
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
