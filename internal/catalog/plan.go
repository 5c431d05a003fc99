package catalog

import (
	"cmp"
	"slices"
	"time"
)

// A replicaStatus is what the leader knows about one replica in Raft's configuration.
type replicaStatus struct {
	name, node, zone string
	since            time.Time // when its node started
	voter            bool
	self             bool
	silent           bool // it is not responding
	gone             bool // unresponsive for Config.VoterGone, or its disk is not writable
	obsolete         bool // gone, and not expected back
	leaving          bool // its node is draining
	near             bool // it has nearly caught up with the leader
	settled          bool // its node has been up for Config.Settled
}

// stays reports whether the replica is expected to remain available, even if it is briefly unresponsive.
func (s replicaStatus) stays() bool { return !s.gone && !s.leaving }

// works reports whether the replica is responding and is expected to stay.
func (s replicaStatus) works() bool { return s.stays() && !s.silent }

// A move is one change to Raft's configuration. The zero move changes nothing.
type move struct {
	kind       moveKind
	name, node string // the affected replica
}

type moveKind int

const (
	stay     moveKind = iota
	add               // add the replica as a non-voter
	promote           // make it a voter
	demote            // make it a non-voter
	remove            // remove it
	handOver          // make it the leader
)

func (k moveKind) String() string {
	return [...]string{"stay", "add", "promote", "demote", "remove", "hand over"}[k]
}

func (k moveKind) of(s replicaStatus) move { return move{k, s.name, s.node} }

// votersFor returns how many voters a farm with that many servers should have. It is never four, because four voters
// tolerate no more failures than three.
func votersFor(servers int) int {
	switch {
	case servers >= 5:
		return 5
	case servers >= 3:
		return 3
	}
	return max(servers, 1)
}

// plan returns the leader's next change to Raft's configuration, or the zero move. It never returns a change that would
// leave the responsive voters without a majority.
func plan(servers []replicaStatus) move {
	m := choose(servers)
	voters, responsive := 0, 0
	for _, s := range servers {
		if s.name == m.name && m.kind != handOver {
			s.voter = m.kind == promote
		}
		voters += b2i(s.voter)
		responsive += b2i(s.voter && !s.silent)
	}
	if responsive <= voters/2 {
		return move{}
	}
	return m
}

// choose returns the most urgent change to the configuration, without checking that it keeps the quorum.
func choose(servers []replicaStatus) move {
	voters := filter(servers, func(s replicaStatus) bool { return s.voter })
	staying := filter(voters, replicaStatus.stays)
	working := filter(voters, replicaStatus.works)
	spares := filter(servers, func(s replicaStatus) bool { return !s.voter && s.works() && s.near })
	// A briefly unresponsive server does not change the number of voters.
	fewest := votersFor(len(filter(servers, replicaStatus.works)))
	most := votersFor(len(filter(servers, replicaStatus.stays)))

	// Remove a lost voter before promoting its replacement, because a fourth voter would raise the quorum.
	for _, s := range servers {
		switch {
		case s.obsolete:
			return remove.of(s)
		case !s.voter || !s.gone:
		case len(spares) > 0:
			return remove.of(s)
		case len(staying) >= 3: // with fewer voters, demotion has no benefit and this vote may be needed later
			return demote.of(s)
		}
	}
	if len(staying) < fewest && len(spares) > 0 {
		return promote.of(best(staying, spares))
	}
	leaving := filter(voters, func(s replicaStatus) bool { return s.leaving })
	if len(leaving) > 0 && len(working) > len(voters)/2 {
		if leaving[0].self {
			return handOver.of(working[0])
		}
		return demote.of(leaving[0])
	}
	if len(working) < len(staying) { // the rest can wait until all voters respond
		return move{}
	}
	if len(staying) > most {
		return demote.of(surplus(staying))
	}
	settled := filter(spares, func(s replicaStatus) bool { return s.settled })
	if len(settled) > 0 && improvesSpread(staying, best(staying, settled).zone) {
		return promote.of(best(staying, settled)) // the next move demotes the extra voter
	}
	return move{}
}

func filter(servers []replicaStatus, keep func(replicaStatus) bool) []replicaStatus {
	return slices.DeleteFunc(slices.Clone(servers), func(s replicaStatus) bool { return !keep(s) })
}

// best returns the spare from the zone with the fewest voters; among equals, the one that has been up longest.
func best(voters, spares []replicaStatus) replicaStatus {
	return slices.MinFunc(spares, byNeed(voters))
}

// surplus returns the newest voter in the zone with the most voters, but never this leader.
func surplus(voters []replicaStatus) replicaStatus {
	return slices.MaxFunc(filter(voters, func(s replicaStatus) bool { return !s.self }), byNeed(voters))
}

// byNeed returns a comparison function that sorts the best candidates for voting first.
func byNeed(voters []replicaStatus) func(a, b replicaStatus) int {
	zones := countZones(voters)
	return func(a, b replicaStatus) int {
		return cmp.Or(cmp.Compare(zones[a.zone], zones[b.zone]), a.since.Compare(b.since), cmp.Compare(a.node, b.node))
	}
}

func countZones(voters []replicaStatus) map[string]int {
	zones := map[string]int{}
	for _, s := range voters {
		zones[s.zone]++
	}
	return zones
}

// improvesSpread reports whether one more voter in zone, and one fewer in the zone with the most, would balance the
// zones.
func improvesSpread(voters []replicaStatus, zone string) bool {
	zones, most := countZones(voters), 0
	for _, n := range zones {
		most = max(most, n)
	}
	return most-zones[zone] >= 2
}
