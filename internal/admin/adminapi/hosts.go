package adminapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// MissingHosts lists the hosts that belong to the farm but are not running. Gossip may have forgotten them.
type MissingHosts struct {
	Hosts []member.Member
	// Err is the error from reading the host list, if any.
	Err error
	// ChurnExpected reports whether host churn is normal in this farm, in which case missing hosts cause no warning.
	ChurnExpected bool
}

// HostList lists the hosts of the farm, including missing ones.
type HostList struct {
	Document
	Self  string              `json:"self"`  // id of the responding node
	Hosts List[member.Member] `json:"hosts"` // ordered by id
	// Incomplete explains why missing hosts may be omitted from Hosts. It is empty if the list is complete.
	Incomplete string `json:"incomplete,omitempty"`
}

// Drain describes the progress of taking a node out of service.
type Drain struct {
	// Drained reports whether the host can safely be shut down.
	Drained bool `json:"drained"`
	// Waiting describes what the drain is waiting for; "" if it has finished or the node is in service.
	Waiting string `json:"waiting"`
	// Failed is the reason the last drain failed. A failed drain returns the node to service.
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
	Members List[MemberProbe] `json:"members"` // excludes this node and members that have left
	// Unprobed is the number of agents omitted from Members because large farms are only sampled.
	Unprobed int `json:"unprobed,omitempty"`
	// Upstreams maps each upstream to its error, or to "" if it responds. It is empty with egress: no.
	Upstreams    map[string]string `json:"upstreams"`
	MinFreeBytes int64             `json:"min_free_bytes"` // cache.min_free
	// Failing lists the upstreams that accept connections but then fail or time out.
	Failing []string `json:"failing,omitempty"`
}

// A MemberProbe describes the connections between this node and a member.
type MemberProbe struct {
	member.Member
	Error       string  `json:"error"`                // why its peer port is unreachable, or ""
	ReachesBack bool    `json:"reaches_back"`         // whether it can reach this node's peer port
	UDP         bool    `json:"udp"`                  // whether it responds to gossip over UDP
	ClockOffset float64 `json:"clock_offset_seconds"` // how far its clock is ahead of this node's
}
