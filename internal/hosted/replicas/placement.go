package replicas

import (
	"cmp"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

// A key stands for a digest in placement and in inventories. All servers must compute the same one.
type key = uint64

func keyOf(d oci.Digest) key { return key(ring.KeyOf(d.String())) }

// rank returns the servers in order of preference for a blob. It uses rendezvous hashing, but puts one server of each
// zone before any zone's second one.
func rank(blob key, servers []*server) []*server {
	type ranked struct {
		*server
		aheadInZone int
	}
	all := make([]ranked, len(servers))
	for i, s := range servers {
		all[i] = ranked{server: s}
	}
	slices.SortFunc(all, func(a, b ranked) int { return ring.Key(blob).Compare(a.ID, b.ID) })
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
