package catalog

import (
	"cmp"
	"slices"
	"time"
)

// A replicaStatus is the leader's view of one replica in the Raft configuration.
type replicaStatus struct {
	name, node, zone string
	since            time.Time // start time of the replica's node
	voter            bool
	self             bool
	unresponsive     bool
	gone             bool // unresponsive for Config.VoterTimeout, or its disk is not writable
	obsolete         bool // gone and not expected to return
	leaving          bool // the node is draining
	caughtUp         bool // the replica has nearly caught up with the leader
	stable           bool // the node has been up for Config.StabilizationTime
}

// stays reports whether the replica is expected to remain available, even if it is briefly unresponsive.
func (s replicaStatus) stays() bool { return !s.gone && !s.leaving }

func (s replicaStatus) isHealthy() bool { return s.stays() && !s.unresponsive }

// A configChange is a single change to the Raft configuration. The zero value means no change.
type configChange struct {
	kind       changeKind
	name, node string // the affected replica
}

type changeKind int

const (
	noChange changeKind = iota
	add                 // add the replica as a non-voter
	promote             // make the replica a voter
	demote              // make the replica a non-voter
	remove
	transferLeadership // make the replica the leader
)

func (k changeKind) String() string {
	return [...]string{"stay", "add", "promote", "demote", "remove", "hand over"}[k]
}

func (k changeKind) of(s replicaStatus) configChange { return configChange{k, s.name, s.node} }

// votersFor returns the target number of voters for the given number of servers. The result is never four, because four
// voters tolerate no more failures than three.
func votersFor(servers int) int {
	switch {
	case servers >= 5:
		return 5
	case servers >= 3:
		return 3
	}
	return max(servers, 1)
}

// plan returns the next change that the leader should make to the Raft configuration, or the zero value if there is
// none. It never returns a change that would leave the responsive voters without a majority. The expect
// argument is the leader's Config.Expect.
func plan(servers []replicaStatus, expect int) configChange {
	m := choose(servers, expect)
	voters, responsive := 0, 0
	for _, s := range servers {
		if s.name == m.name && m.kind != transferLeadership {
			s.voter = m.kind == promote
		}
		voters += b2i(s.voter)
		responsive += b2i(s.voter && !s.unresponsive)
	}

	if responsive <= voters/2 {
		return configChange{}
	}
	return m
}

// choose returns the most urgent change to the configuration, without checking that it keeps the quorum.
func choose(servers []replicaStatus, expect int) configChange {
	voters := filter(servers, func(s replicaStatus) bool { return s.voter })
	staying := filter(voters, replicaStatus.stays)
	working := filter(voters, replicaStatus.isHealthy)
	spares := filter(servers, func(s replicaStatus) bool { return !s.voter && s.isHealthy() && s.caughtUp })

	// Compute the target number of voters twice, first excluding and then including servers that are briefly
	// unresponsive. Any number in that range is acceptable, so a short outage does not trigger a change.
	fewest := votersFor(len(filter(servers, replicaStatus.isHealthy)))
	most := votersFor(len(filter(servers, replicaStatus.stays)))

	// Two voters need the same quorum as three, so one of three voters keeps its vote until a spare can replace it. If
	// it returns, it can then form a quorum with either of the others.
	keepsVoters := expect >= 3 && len(voters) == 3 && len(spares) == 0

	// Remove a failed voter before promoting its replacement, because an extra voter would increase the quorum size.
	for _, s := range servers {
		switch {
		case s.voter && keepsVoters:
		case s.obsolete:
			return remove.of(s)
		case !s.voter || !s.gone:
		case len(spares) > 0:
			return remove.of(s)
		case len(staying) >= 3: // demotion helps only if at least three voters remain
			return demote.of(s)
		}
	}

	if len(staying) < fewest && len(spares) > 0 {
		return promote.of(best(staying, spares))
	}

	leaving := filter(voters, func(s replicaStatus) bool { return s.leaving })
	if len(leaving) > 0 && len(working) > len(voters)/2 {
		if leaving[0].self {
			return transferLeadership.of(working[0])
		}
		if !keepsVoters {
			return demote.of(leaving[0])
		}
	}

	if len(working) < len(staying) { // postpone optional changes until all voters respond
		return configChange{}
	}

	if len(staying) > most {
		return demote.of(surplus(staying))
	}

	stable := filter(spares, func(s replicaStatus) bool { return s.stable })
	if len(stable) > 0 && improvesSpread(staying, best(staying, stable).zone) {
		return promote.of(best(staying, stable)) // a later change demotes the extra voter
	}

	return configChange{}
}

func filter(servers []replicaStatus, keep func(replicaStatus) bool) []replicaStatus {
	return slices.DeleteFunc(slices.Clone(servers), func(s replicaStatus) bool { return !keep(s) })
}

// best returns the spare server to promote. It prefers the zone with the fewest voters, and then the longest uptime.
func best(voters, spares []replicaStatus) replicaStatus {
	return slices.MinFunc(spares, byVoterPriority(voters))
}

// surplus returns the voter to demote. It prefers the zone with the most voters, and then the shortest uptime. It never
// returns the leader.
func surplus(voters []replicaStatus) replicaStatus {
	return slices.MaxFunc(filter(voters, func(s replicaStatus) bool { return !s.self }), byVoterPriority(voters))
}

// byVoterPriority returns a comparison function that sorts the best candidates for voting first.
func byVoterPriority(voters []replicaStatus) func(a, b replicaStatus) int {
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

// improvesSpread reports whether moving one voter from the most represented zone to the given zone would improve the
// balance.
func improvesSpread(voters []replicaStatus, zone string) bool {
	zones := countZones(voters)
	most := 0
	for _, n := range zones {
		most = max(most, n)
	}
	return most-zones[zone] >= 2
}
