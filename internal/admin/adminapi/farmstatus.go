package adminapi

import (
	"cmp"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// FarmStatus describes the whole farm as seen by one node. It is created by adminserver.QueryFarm.
//
// Catalog and Hosted summarize the members that responded, and Trust comes from the node that collected the status.
// Each is nil if the information is unavailable.
type FarmStatus struct {
	Document
	CollectedAt time.Time `json:"collected_at"`
	Self        string    `json:"self"` // id of the node that collected the status
	// Summary describes the farm's health in one sentence, with advice if there is a problem.
	Summary string `json:"summary"`
	// Degraded reports whether the operator should act. Warnings lists the reasons.
	Degraded bool               `json:"degraded"`
	Ring     FarmRing           `json:"ring"`
	Totals   Totals             `json:"totals"`
	Trust    *FarmTrust         `json:"trust,omitempty"`
	Catalog  *FarmCatalog       `json:"catalog,omitempty"`
	Hosted   *Hosted            `json:"hosted,omitempty"` // each replica is counted separately
	Members  List[MemberStatus] `json:"members"`          // ordered by id
	Warnings List[Warning]      `json:"warnings"`         // the most urgent first
	Savings  Savings            `json:"savings"`
	// Coverage describes which pulls are set up to use the farm, with one sentence for each group of similar hosts.
	Coverage []string `json:"coverage,omitempty"`
	// Pins lists the pins that the client is allowed to see. HiddenPins is the number of pins that were omitted.
	Pins       List[imageapi.Pin] `json:"pins"`
	HiddenPins int                `json:"hidden_pins"`
	// FormerBlocks lists the blocks that the collecting node still applies from its previous farm. Only operators
	// receive this field.
	FormerBlocks []imageapi.Block `json:"former_blocks,omitempty"`
	// DeniedPrivateRepositories lists some of the private repositories whose pulls were rejected for lack of valid
	// credentials. Only operators receive this field.
	DeniedPrivateRepositories []string `json:"denied_private_repositories,omitempty"`
}

// MaxBriefMembers is the maximum number of members that /v1/status?brief=true returns.
const MaxBriefMembers = 50

// Worst returns up to n members, ordered by how urgently they need attention. Members with warnings come first,
// followed by servers and then agents.
func (s *FarmStatus) Worst(n int) []MemberStatus {
	urgency := map[string]int{}
	for i, w := range s.Warnings {
		urgency[w.Member] = max(urgency[w.Member], len(s.Warnings)-i)
	}
	sorted := slices.SortedStableFunc(slices.Values(s.Members), func(a, b MemberStatus) int {
		return cmp.Or(cmp.Compare(urgency[b.ID], urgency[a.ID]), cmp.Compare(b.Role(), a.Role()),
			cmp.Compare(a.Label(), b.Label()))
	})
	return sorted[:min(n, len(sorted))]
}

// MemberStatus holds the result of querying one member for its status.
type MemberStatus struct {
	member.Member
	Answered      bool        `json:"answered"`
	LatencyMillis int64       `json:"latency_ms"`         // time until the member responded or the query was abandoned
	Error         string      `json:"error"`              // why the query failed, or ""
	Node          *NodeStatus `json:"node"`               // nil if the query failed
	LastSeen      time.Time   `json:"last_seen,omitzero"` // when the member responded or was marked as missing
	// RebootRisks describes what would break if the host were rebooted now, in one sentence for each risk.
	RebootRisks []string `json:"reboot_risks,omitempty"`
}

// Savings compares the bytes served to engines with the bytes downloaded from upstreams. The counters persist across
// restarts.
type Savings struct {
	Since time.Time `json:"since,omitzero"` // when counting began
	Total Traffic   `json:"total"`
	Today Traffic   `json:"today"` // since 00:00 UTC
}

// Traffic holds the byte counts for a period of time.
type Traffic struct {
	ServedBytes   int64 `json:"served_bytes"`   // sent to engines
	UpstreamBytes int64 `json:"upstream_bytes"` // received from upstreams
	SavedBytes    int64 `json:"saved_bytes"`    // ServedBytes minus UpstreamBytes; may be negative
}

// Totals holds sums over the members that responded.
type Totals struct {
	Members       int    `json:"members"`  // all members
	Answered      int    `json:"answered"` // members that responded
	Blobs         int    `json:"blobs"`    // each cached copy is counted separately
	Bytes         int64  `json:"bytes"`
	PartialBytes  int64  `json:"partial_bytes"`
	MaxBytes      int64  `json:"max_bytes"`
	Served        Served `json:"served"`
	UpstreamBytes int64  `json:"upstream_bytes"` // received from upstreams
	UpstreamCalls int64  `json:"upstream_requests"`
	// SavedBytes is the number of bytes served to clients minus UpstreamBytes. It is negative if the farm fetched more
	// than clients requested.
	SavedBytes int64  `json:"saved_bytes"`
	Peers      Peers  `json:"peers"`
	Swarms     Swarms `json:"swarms"` // counted once per participating member
}

// FarmRing describes whether the members agree on the hash ring.
type FarmRing struct {
	Hash  string `json:"hash"`  // hash of the ring that most members use
	Agree bool   `json:"agree"` // whether all responding members use that ring
}

// Differs reports whether a member's ring hash differs from the most common one. It returns false if hash is empty,
// because the member has no ring yet.
func (r FarmRing) Differs(hash string) bool { return hash != "" && hash != r.Hash }

// FarmCatalog describes the catalog reported by most members.
type FarmCatalog struct {
	ID         string         `json:"id"`     // "" if no member reports a catalog
	Leader     string         `json:"leader"` // leader's node ID; "" if unknown
	Commit     uint64         `json:"commit"`
	LiveVoters int            `json:"live_voters"` // number of voters that responded
	States     map[string]int `json:"states"`      // number of members for each catalog state
}

// Default and limits for the timeout parameter of /v1/status, which sets how long members have to respond.
const (
	DefaultQueryTimeout = 2 * time.Second
	MinQueryTimeout     = 10 * time.Millisecond
	MaxQueryTimeout     = 30 * time.Second
)

// FarmTrust holds the farm's CA and revocations, as seen by the node that collected the status.
type FarmTrust struct {
	CA            string       `json:"ca"`
	Revoked       List[string] `json:"revoked"`
	RevokedTokens List[string] `json:"revoked_tokens"`
	// Rotation is set while a token rotation is open on any host that responded.
	Rotation *FarmRotation `json:"rotation,omitempty"`
}

// FarmRotation describes an open token rotation.
type FarmRotation struct {
	CA     string    `json:"ca"`     // fingerprint of the new CA
	Opened time.Time `json:"opened"` // when the first host received its successor token
	// Unswitched lists the sorted names of the hosts that did not respond or have no certificate from the new CA.
	Unswitched List[string] `json:"unswitched"`
}
