package replicas

import (
	"cmp"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/oci"
)

// A key stands for a digest in placement and in inventories. All servers must compute the same one.
type key = uint64

func keyOf(d oci.Digest) key { return xxhash.Sum64String(d.String()) }

// weight returns how much a blob prefers a server. It is the finalizer of SplitMix64.
func weight(blob key, id string) uint64 {
	x := blob ^ xxhash.Sum64String(id)
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// rank returns the servers in the order in which they get a blob: by rendezvous hashing, but one server of each zone before
// any zone's second one.
func rank(blob key, servers []*server) []*server {
	type ranked struct {
		*server
		weight      uint64
		aheadInZone int
	}
	all := make([]ranked, len(servers))
	for i, s := range servers {
		all[i] = ranked{server: s, weight: weight(blob, s.ID)}
	}
	slices.SortFunc(all, func(a, b ranked) int { return cmp.Compare(b.weight, a.weight) })
	inZone := make(map[string]int)
	for i, s := range all {
		all[i].aheadInZone = inZone[s.Zone]
		inZone[s.Zone]++
	}
	slices.SortStableFunc(all, func(a, b ranked) int { return cmp.Compare(a.aheadInZone, b.aheadInZone) })
	out := make([]*server, len(all))
	for i, s := range all {
		out[i] = s.server
	}
	return out
}

// place returns the n servers that a blob belongs on, in any order. The caller must not change the result.
func place(blob key, servers []*server, n int) []*server {
	if len(servers) <= n {
		return servers
	}
	return rank(blob, servers)[:n]
}

// filter returns the servers for which keep returns true.
func filter(servers []*server, keep func(*server) bool) []*server {
	var out []*server
	for _, s := range servers {
		if keep(s) {
			out = append(out, s)
		}
	}
	return out
}
