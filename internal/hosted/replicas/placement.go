package replicas

import (
	"cmp"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

// A key is a hash of a digest, used for placement and inventories. It must be the same on all servers.
type key = uint64

func keyOf(d oci.Digest) key { return key(ring.KeyOf(d.String())) }

// rank returns the servers in order of preference for a blob. It uses rendezvous hashing, but selects one server from
// every zone before repeating a zone.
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

// place returns up to n servers assigned to a blob, in no particular order. The caller must not modify the result.
func place(blob key, servers []*server, n int) []*server {
	if len(servers) <= n {
		return servers
	}
	return rank(blob, servers)[:n]
}

func filter(servers []*server, keep func(*server) bool) []*server {
	var out []*server
	for _, s := range servers {
		if keep(s) {
			out = append(out, s)
		}
	}
	return out
}
