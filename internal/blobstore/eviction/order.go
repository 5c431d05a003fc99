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
	Size     int64 // bytes that its deletion frees
	LastUse  int64 // Unix seconds
	Partial  bool  // a partial blob that nobody has open
	Manifest bool  // a manifest or an index
	Version  any   // identifies the blob's version at the call of Candidates; a changed blob is not deleted

	pool Pool
}

// compare returns a negative number when a should be evicted before b. The least recently used blob goes first. Among
// blobs that were last used in the same second, partial blobs go before whole ones, and then large blobs before small
// ones. To change the order of eviction, change this function.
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

// sizeOf returns the number of bytes that the deletion of all candidates would free.
func sizeOf(all []Candidate) (bytes int64) {
	for _, c := range all {
		bytes += c.Size
	}
	return bytes
}

// olderHalf returns the sorted candidates that lie mostly within the first half of their bytes.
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

// splitAt splits sorted candidates into those that were last used before t, and the others.
func splitAt(all []Candidate, t time.Time) (before, since []Candidate) {
	i := sort.Search(len(all), func(i int) bool { return all[i].LastUse >= t.Unix() })
	return all[:i], all[i:]
}
