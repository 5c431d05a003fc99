// Package member defines [Member], which describes a node in the farm, and its life cycle [State].
//
// Package gossip maintains the member list that other packages use. A Member is a plain value, so copies may be shared
// between goroutines.
package member

import (
	"cmp"
	"strings"
	"time"
)

// FirewallAdvice is the advice for any problem that members with closed ports would cause. A node cannot tell a
// firewall from a host that is switched off, so messages mention both causes.
const FirewallAdvice = "check the firewalls (default ports: 5946 TCP and UDP, 5947 TCP)"

// State is the stage of a member's life cycle.
type State string

// Member states. A live member announces Joining, Active or Draining. Other nodes infer Gone and Left.
const (
	// Joining means that the member is starting and is not yet active.
	Joining State = "joining"
	// Active means that the member is in service and in the ring.
	Active State = "active"
	// Draining means that the member is handing over its work and leaving the ring.
	Draining State = "draining"
	// Gone means that the member became unreachable or was stopped. It stays in the ring for gossip's hold-down period.
	Gone State = "gone"
	// Left means that the member stopped after draining, or was removed while Gone. It is no longer in the ring.
	Left State = "left"
)

// Member is the local view of a node in the farm. The admin API exposes it as JSON.
type Member struct {
	// ID identifies the node. It is stored in the node's data directory, so it is stable across restarts.
	ID string `json:"id"`
	// Name is the node's display name: its host name, unless another one is configured. It need not be unique.
	Name string `json:"name"`
	// Server reports whether the node claims to be a server. It is only a routing hint; authorization uses the role in
	// the node's certificate.
	Server bool `json:"server"`
	// BootID changes with every start of the node.
	BootID string `json:"boot_id"`
	// Zone is the node's configured zone, if any.
	Zone string `json:"zone"`
	// Version is the release that the node runs.
	Version string `json:"version"`
	// PeerAddr is the "ip:port" of the peer listener. PeerAddr6 is an optional second address for IPv6.
	PeerAddr  string `json:"peer_address"`
	PeerAddr6 string `json:"peer_address6,omitempty"`
	// GossipAddr is the "ip:port" for gossip.
	GossipAddr string `json:"gossip_address"`
	State      State  `json:"state"`
	// Since is when this node first saw the member's current BootID. GoneSince is when the member became absent, or
	// zero while it is alive.
	Since     time.Time `json:"since,omitzero"`
	GoneSince time.Time `json:"gone_since,omitzero"`
	// Egress reports whether the node may contact the upstreams.
	Egress bool `json:"egress"`
	// Impaired reports that the node's disk cannot store blobs. The node stays in the ring, but gets work only
	// when no other node can do it.
	Impaired bool `json:"impaired,omitempty"`
	// FastStart reports that the node's host mounts unpacked layers.
	FastStart bool `json:"fast_start,omitempty"`
	// ProtoMin and ProtoMax are the oldest and the newest version of the peer protocol that the node speaks.
	ProtoMin uint32 `json:"protocol_min"`
	ProtoMax uint32 `json:"protocol_max"`
	// Token is the ID of the agent token that the node claims to have joined with; "" for a server.
	Token string `json:"token_id,omitempty"`
	// Revocations is a hash of the node's set of revocations. Nodes with different hashes exchange their sets.
	Revocations uint64 `json:"-"`
	// CatalogVersion is a hash of a server's view of the catalog. PlanVersion is a hash of the pins and warm images.
	// Only servers announce CatalogVersion, and only the leader announces PlanVersion. Agents refresh their cached data
	// when a hash changes.
	CatalogVersion uint64 `json:"-"`
	PlanVersion    uint64 `json:"-"`
	// Retention is a hash of the node's hosted.retention rules, or 0 if it announces no rules.
	Retention uint32 `json:"-"`
	// WrittenCatalog is the ID of the node's catalog if that catalog contains user data, and "" otherwise. It lets a
	// new server detect that the farm already exists. The special value "set-aside" means that the current catalog has
	// no user data, but an earlier catalog did. This can happen after the farm's tokens are replaced.
	WrittenCatalog string `json:"written_catalog,omitempty"`
}

// Alive reports whether the member is running: it is neither Gone nor Left.
func (m Member) Alive() bool {
	return m.State == Joining || m.State == Active || m.State == Draining
}

// Role returns "server" or "agent".
func (m Member) Role() string {
	if m.Server {
		return "server"
	}
	return "agent"
}

// Label returns the member's name, or its ID if it has none.
func (m Member) Label() string { return cmp.Or(m.Name, m.ID) }

// NameReplacer returns a strings.Replacer that converts member IDs to member names.
func NameReplacer(members []Member) *strings.Replacer {
	var pairs []string
	for _, m := range members {
		pairs = append(pairs, m.ID, m.Label())
	}
	return strings.NewReplacer(pairs...)
}
