package adminapi

import (
	"cmp"
	"fmt"
	"time"
)

// Warning describes a problem that the operator should look at.
type Warning struct {
	Kind     string    `json:"kind"`           // one of the Warn constants, and a heading of docs/runbook.md
	Member   string    `json:"member"`         // id of the member; "" when the warning concerns the whole farm
	Name     string    `json:"name,omitempty"` // name of that member
	Text     string    `json:"text"`
	Since    time.Time `json:"since,omitzero"` // when the problem began; zero if unknown
	Advice   string    `json:"advice"`         // what to do first
	Degrades bool      `json:"degrades"`       // whether this warning marks the farm as degraded; false for a notice
}

// The kinds of warnings.
const (
	WarnJoin             = "join"              // this node has no farm certificate
	WarnBlocked          = "blocked"           // a blocked image is still running or tagged
	WarnOutdated         = "outdated"          // containers run an earlier version of a pinned tag
	WarnUnreachable      = "unreachable"       // a member did not respond
	WarnQuorum           = "quorum"            // too few voters are running
	WarnVersion          = "version"           // members run different releases, or incompatible peer protocols
	WarnServers          = "servers"           // no server responds
	WarnAlarm            = "alarm"             // a member reports a problem
	WarnRing             = "ring"              // members use different rings, or receive no UDP gossip
	WarnUpstream         = "upstream"          // requests to an upstream fail
	WarnCatalogLost      = "catalog_lost"      // a catalog existed, but no server has it
	WarnCatalogReplica   = "catalog_replica"   // a server's replica of the catalog cannot start
	WarnCatalog          = "catalog"           // members cannot use the catalog, or it has a problem
	WarnCopies           = "copies"            // hosted blobs have too few replicas
	WarnExpiry           = "account_expiry"    // an account that is in use is about to expire
	WarnRetention        = "retention"         // retention may have removed tags by mistake
	WarnAccess           = "access"            // any client can modify hosted images
	WarnTrust            = "trust"             // a member has not received a revocation
	WarnRotation         = "rotation"          // a token rotation is open
	WarnClock            = "clock"             // a member's clock is skewed
	WarnNetwork          = "network"           // this node cannot reach, or be reached by, other members
	WarnDisk             = "disk"              // a member's disk is full, or so full that its cache is reduced
	WarnCache            = "cache"             // a layer was larger than a member's cache
	WarnQuota            = "quota"             // an upstream's pull quota is nearly used up
	WarnUpstreamMismatch = "upstream_mismatch" // only some hosts mirror a registry
	WarnUnmirrored       = "unmirrored"        // a registry is not mirrored, or an engine bypasses the farm for it
	WarnPlacement        = "placement"         // Kubernetes may start a server on any node
	WarnPrivate          = "private"           // private pulls bypass the farm because they lack valid credentials
	WarnEngine           = "engine"            // a member's engine bypasses the node or has another problem
	WarnTag              = "tag"               // an engine has a different digest for a pinned tag
	WarnPin              = "pin"               // a pin expires soon
	WarnBackup           = "backup"            // the backup is overdue, or there has never been one
	WarnImageSpace       = "image_space"       // a server has no space for a pinned or running image
)

// String returns the text of the warning, prefixed with the member that it concerns.
func (w Warning) String() string {
	switch {
	case w.Member == "":
		return w.Text
	case w.Kind == WarnUnreachable:
		return cmp.Or(w.Name, w.Member) + " " + w.Text
	}
	return fmt.Sprintf("on %s, %s", cmp.Or(w.Name, w.Member), w.Text)
}
