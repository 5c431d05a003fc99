package adminapi

import (
	"regexp"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// MissingHosts lists the hosts that belong to the farm but are not running, including hosts that are no longer in the
// gossip member list.
type MissingHosts struct {
	Hosts []member.Member
	// Err is the error from reading the host list, if any.
	Err error
	// ChurnExpected reports whether hosts are expected to come and go. If so, missing hosts cause no warning.
	ChurnExpected bool
}

// HostList lists the hosts of the farm, including missing ones.
type HostList struct {
	Document
	Self  string              `json:"self"`  // id of the responding node
	Hosts List[member.Member] `json:"hosts"` // ordered by id
	// Incomplete is the reason that Hosts may be incomplete, or "" if it is complete.
	Incomplete string `json:"incomplete,omitempty"`
}

// Drain describes the progress of taking a node out of service.
type Drain struct {
	// Drained reports whether the host can safely be shut down.
	Drained bool `json:"drained"`
	// Waiting describes what the drain is waiting for. It is empty if no drain is in progress.
	Waiting string `json:"waiting"`
	// Failed is the reason the last drain failed. A failed drain returns the node to service.
	Failed string `json:"failed,omitempty"`
}

// NodeDrain reports a node's drain progress. It is the response of /v1/nodes/drain.
type NodeDrain struct {
	Document
	Node string `json:"node"`
	Drain
	// Summary is the result of Drain.Describe, with host names instead of IDs.
	Summary string `json:"summary,omitempty"`
}

// ProbeTimeout is the timeout for the connection tests that /v1/doctor runs concurrently.
const ProbeTimeout = 8 * time.Second

// Probes holds the results of a node's connection tests. It is used by p2pctl doctor.
type Probes struct {
	Document
	Members List[MemberProbe] `json:"members"` // excludes this node and members that have left
	// Unprobed is the number of agents that were not tested. In a large farm, the node tests only a sample.
	Unprobed int `json:"unprobed,omitempty"`
	// ChurnExpected reports whether hosts are expected to come and go, so that gone members are not a problem.
	ChurnExpected bool `json:"churn_expected,omitempty"`
	// Upstreams maps each upstream to an error message, or to "" if it responded. The map is empty if the node is
	// configured with "egress: no".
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

var plainWord = regexp.MustCompile(`^\w[\w.-]*$`)

// HostArgument returns the argument that identifies a host in a suggested command. Hosts choose their own names, so it
// falls back to the ID, and then to a placeholder, if the name is not safe to paste into a shell.
func HostArgument(name, id string) string {
	for _, text := range []string{name, id} {
		if plainWord.MatchString(text) {
			return text
		}
	}
	return "NAME"
}
