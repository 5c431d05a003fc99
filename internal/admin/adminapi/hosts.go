package adminapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// MissingHosts lists the hosts that belong to the farm but are not running. Gossip may have forgotten them.
type MissingHosts struct {
	Hosts []member.Member
	// Err says why the list of hosts could not be read.
	Err error
	// Expected reports that hosts come and go in this farm, so a missing one causes no warning.
	Expected bool
}

// HostList lists the hosts of the farm, including missing ones.
type HostList struct {
	Document
	Self  string              `json:"self"`  // id of the responding node
	Hosts List[member.Member] `json:"hosts"` // ordered by id
	// Incomplete says why the list may lack missing hosts; "" when it is complete.
	Incomplete string `json:"incomplete,omitempty"`
}

// Drain is the progress of a node that is taken out of service.
type Drain struct {
	// Drained reports that the host can be switched off.
	Drained bool `json:"drained"`
	// Waiting says what the drain is waiting for; "" if it has finished or the node is in service.
	Waiting string `json:"waiting"`
	// Failed says why the last drain failed. The node is then in service again.
	Failed string `json:"failed,omitempty"`
}

// NodeDrain is the response to a request about one node's drain.
type NodeDrain struct {
	Document
	Node string `json:"node"`
	Drain
}

// ProbeTimeout limits the probes of /v1/doctor, which run concurrently.
const ProbeTimeout = 8 * time.Second

// Probes holds the results of a node's connection tests, which p2pctl doctor needs in addition to the node's status.
type Probes struct {
	Document
	Members List[MemberProbe] `json:"members"` // without this node and members that have left
	// Unprobed is the number of agents of a large farm that are not in Members.
	Unprobed int `json:"unprobed,omitempty"`
	// Upstreams maps each upstream to its error, or to "" if it responds. It is empty with egress: no.
	Upstreams    map[string]string `json:"upstreams"`
	MinFreeBytes int64             `json:"min_free_bytes"` // cache.min_free
	// Failing names the upstreams that accept connections but then fail or time out.
	Failing []string `json:"failing,omitempty"`
}

// A MemberProbe describes the connections between this node and a member.
type MemberProbe struct {
	member.Member
	Error       string  `json:"error"`                // why its peer port is unreachable, or ""
	ReachesBack bool    `json:"reaches_back"`         // it reports that it can reach this node's peer port
	UDP         bool    `json:"udp"`                  // it responds to gossip over UDP
	ClockOffset float64 `json:"clock_offset_seconds"` // how far its clock is ahead of this node's
}
