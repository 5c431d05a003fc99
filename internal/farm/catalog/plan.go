package catalog

import (
	"cmp"
	"slices"
	"time"
)

// A replicaStatus is what the leader knows about one replica in the configuration.
type replicaStatus struct {
	name, node, zone string
	voter            bool
	self             bool
	silent           bool // it does not answer now
	gone             bool // silent for too long, or the node has a new replica
	leaving          bool // the node drains, has left, or is not trusted any more
	near             bool // it has nearly all of the log
	late             bool // it had enough time to receive most of the log
	since            time.Time
}

// A candidate is a member without a replica that could get one.
type candidate struct {
	node, zone string
	since      time.Time
}

// A move is one change to the configuration. The zero move changes nothing.
type move struct {
	kind moveKind
	name string // of the replica to promote, remove or hand over from
	node string // of the replica to add or remove
}

type moveKind int

const (
	stay     moveKind = iota
	add               // a replica on node, without a vote
	promote           // give name a vote
	remove            // remove the replica name
	handOver          // transfer the leadership, because this leader is to be removed
)

// votersFor returns how many voters a farm with that many trusted members should have.
func votersFor(members int) int {
	switch {
	case members >= 5:
		return 5
	case members >= 3:
		return 3
	}
	return max(members, 1)
}

// plan returns the leader's next change to the voters, or no change. A replacement is added before the old voter is
// removed. plan never returns a change that would leave no majority of answering voters. members is the number of trusted
// members, and settled reports whether a candidate has been up long enough to replace a voter for the sake of zones.
func plan(servers []replicaStatus, candidates []candidate, members int, settled func(candidate) bool) move {
	m := choose(servers, candidates, members, settled)
	voters, answering := 0, 0
	for _, s := range servers {
		counts := s.voter && !(m.kind == remove && s.name == m.name) || m.kind == promote && s.name == m.name
		voters += b2i(counts)
		answering += b2i(counts && !s.silent)
	}
	if answering <= voters/2 {
		return move{}
	}
	return m
}

// choose returns the change that the voters need most, without regard to the quorum; plan checks that. Order: finish a
// replica that is catching up, add missing voters, remove lost ones, remove surplus ones, spread them over zones.
func choose(servers []replicaStatus, candidates []candidate, members int, settled func(candidate) bool) move {
	var voters, good []replicaStatus
	for _, s := range servers {
		if s.voter {
			voters = append(voters, s)
			if !s.gone && !s.leaving {
				good = append(good, s)
			}
		}
	}
	want := votersFor(members)
	crowded, sparse := spread(good, candidates, settled)
	for _, s := range servers {
		if s.voter {
			continue
		}
		switch {
		case s.gone || s.leaving || (s.late && !s.near):
			return move{remove, s.name, s.node}
		case len(good) >= want && !improvesSpread(good, s.zone):
			return move{remove, s.name, s.node}
		case s.near:
			return move{promote, s.name, s.node}
		}
		return move{} // it is catching up
	}
	if len(good) < want && len(candidates) > 0 {
		return move{add, "", best(good, candidates).node}
	}
	for _, s := range voters {
		if (s.gone || s.leaving) && (len(good) >= want || len(candidates) == 0 && s.leaving && len(good) > 0) {
			if s.self {
				return move{handOver, s.name, s.node}
			}
			return move{remove, s.name, s.node}
		}
	}
	if len(good) > want && !slices.ContainsFunc(good, func(s replicaStatus) bool { return s.silent }) {
		s := surplus(good)
		return move{remove, s.name, s.node}
	}
	if crowded && len(good) <= want {
		return move{add, "", sparse.node}
	}
	return move{}
}

// best returns the candidate from the zone with the fewest voters; among equals, the member that has been up longest.
func best(good []replicaStatus, candidates []candidate) candidate {
	zones := count(good)
	return slices.MinFunc(candidates, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(zones[a.zone], zones[b.zone]), a.since.Compare(b.since), cmp.Compare(a.node, b.node))
	})
}

// surplus returns the voter that the catalog can best do without: the newest in the zone with the most voters, but never
// this leader.
func surplus(good []replicaStatus) replicaStatus {
	zones := count(good)
	others := slices.DeleteFunc(slices.Clone(good), func(s replicaStatus) bool { return s.self })
	return slices.MaxFunc(others, func(a, b replicaStatus) int {
		return cmp.Or(cmp.Compare(zones[a.zone], zones[b.zone]), a.since.Compare(b.since), cmp.Compare(a.node, b.node))
	})
}

// count returns the number of voters in each zone.
func count(good []replicaStatus) map[string]int {
	zones := map[string]int{}
	for _, s := range good {
		zones[s.zone]++
	}
	return zones
}

// spread reports whether replacing a voter by one of the candidates would spread the voters better over the zones, and
// returns that candidate.
func spread(good []replicaStatus, candidates []candidate, settled func(candidate) bool) (bool, candidate) {
	ready := slices.DeleteFunc(slices.Clone(candidates), func(c candidate) bool { return !settled(c) })
	if len(ready) == 0 {
		return false, candidate{}
	}
	c := best(good, ready)
	return improvesSpread(good, c.zone), c
}

// improvesSpread reports whether one more voter in zone, and one fewer in the zone with the most, would balance the
// zones. The leader itself is never replaced.
func improvesSpread(good []replicaStatus, zone string) bool {
	zones, most := count(good), 0
	for _, s := range good {
		if !s.self {
			most = max(most, zones[s.zone])
		}
	}
	return most-zones[zone] >= 2
}
