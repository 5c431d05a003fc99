package catalog

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/latency"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/dirguard"
)

// Config holds the settings of a Catalog. Use Default to obtain the default values.
type Config struct {
	// Dir is the directory for raft's log, the snapshots and the replica's identity. No other package may write to it.
	Dir string
	// DirGuard guards the data directory that contains Dir. If that directory is replaced, the catalog stops writing to
	// it and Run returns dirguard.ErrReplaced. The default performs no check.
	DirGuard dirguard.Guard
	// Node is this node's member ID.
	Node string
	// Server is true if this node stores a replica, and false if it is an agent that queries the servers.
	Server bool
	// Expect is the number of servers that must discover each other before one of them bootstraps the catalog. If it is
	// 0 (the default) or 1, a server bootstraps as soon as it has confirmed that no live server has a catalog. If it
	// is at least 3, this server does not reduce three voters to two while it is the leader.
	Expect int
	// Clock returns the time used to expire content. If nil, time.Now is used. Tests set it to simulate clock skew,
	// because simulated hosts otherwise share one clock.
	Clock func() time.Time

	// Heartbeat is how long a voter waits to hear from the leader before it starts an election. Default 2 s. The leader
	// sends several heartbeats in that time.
	Heartbeat time.Duration
	// Lease is how long a leader stays leader without hearing from a majority. Default 2 s, at most Heartbeat.
	Lease time.Duration
	// RPC is the timeout of one Raft RPC. Default 2 s.
	RPC time.Duration
	// CallTimeout limits each call to another node. Default 700 ms. Deps.Latency extends CallTimeout, QuorumTimeout
	// and VoterTimeout on busy hosts.
	CallTimeout time.Duration
	// QuorumTimeout is how long a read or a write waits while a majority of the voters is unreachable. Default 1.8 s,
	// so that a client gets its error within 2 s when there is no quorum.
	QuorumTimeout time.Duration
	// Election is how much longer than QuorumTimeout a request may wait for a leader to be elected. It applies only
	// while a majority of the voters is reachable. Default 6.5 s, to keep pulls within the registry's 10 s deadline.
	Election time.Duration
	// Poll is the interval at which nodes poll each other's state. Default 1 s.
	Poll time.Duration
	// VoterTimeout is how long a voter may be unresponsive before the leader replaces it. Default 5.5 s, so that the
	// replacement can vote within 10 s.
	VoterTimeout time.Duration
	// ServerTimeout is how long an unresponsive server remains in the Raft configuration if no other server replaces
	// it. One of three voters may remain longer; see Expect. Default 1 h.
	ServerTimeout time.Duration
	// StabilizationTime is the minimum uptime before a server can be promoted to balance voters across zones. Default 1
	// min.
	StabilizationTime time.Duration
	// Every SnapshotInterval (default 30 s), Raft takes a snapshot if the log has at least SnapshotThreshold new
	// entries (default 8,192). It keeps TrailingLogs entries (default 10,240) so that slow voters can catch up.
	SnapshotInterval                time.Duration
	SnapshotThreshold, TrailingLogs uint64
	// NoSync disables fsync. It is for tests only, because a power failure may lose acknowledged writes.
	NoSync bool
	// BeforeSync is called before entries are written to disk, to simulate a slow disk. If it returns an error, the
	// write fails. Default nil.
	BeforeSync func() error
}

// Default returns the default configuration. The caller must still set Dir, Node and Server.
func Default() Config {
	return Config{
		Heartbeat:         2 * time.Second,
		Lease:             2 * time.Second,
		Election:          6500 * time.Millisecond,
		Poll:              time.Second,
		RPC:               2 * time.Second,
		CallTimeout:       700 * time.Millisecond,
		QuorumTimeout:     1800 * time.Millisecond,
		VoterTimeout:      5500 * time.Millisecond,
		ServerTimeout:     time.Hour,
		StabilizationTime: time.Minute,
		SnapshotInterval:  30 * time.Second,
		SnapshotThreshold: 8192,
		TrailingLogs:      10240,
	}
}

func (c Config) now() time.Time {
	if c.Clock == nil {
		return time.Now()
	}
	return c.Clock()
}

// Validate returns an error listing every invalid field, or nil.
func (c Config) Validate() error {
	var errs []error
	for name, text := range map[string]string{"directory": c.Dir, "node": c.Node} {
		if text == "" {
			errs = append(errs, fmt.Errorf("catalog %s is not set", name))
		}
	}

	for name, d := range map[string]time.Duration{
		"heartbeat":          c.Heartbeat,
		"lease":              c.Lease,
		"rpc":                c.RPC,
		"call timeout":       c.CallTimeout,
		"quorum timeout":     c.QuorumTimeout,
		"poll":               c.Poll,
		"election":           c.Election,
		"voter timeout":      c.VoterTimeout,
		"stabilization time": c.StabilizationTime,
		"server timeout":     c.ServerTimeout,
		"snapshot interval":  c.SnapshotInterval,
	} {
		if d < 5*time.Millisecond {
			errs = append(errs, fmt.Errorf("the catalog timing setting %q is %v, but must be at least 5ms", name, d))
		}
	}

	if c.Lease > c.Heartbeat {
		errs = append(errs, fmt.Errorf("catalog lease %v must not exceed the heartbeat timeout %v",
			c.Lease, c.Heartbeat))
	}

	return errors.Join(errs...)
}

// Deps holds a Catalog's dependencies. Farm, Authorizer, Streams, Dial and Conn are required.
type Deps struct {
	Farm Farm
	// Authorizer verifies client credentials. It may use the Catalog, because it is not called before Run.
	Authorizer Authorizer
	// Announce gossips this server's Member.CatalogVersion and Member.PlanVersion. If it is nil, agents must poll for
	// changes.
	Announce func(catalogVersion, planVersion uint64)
	// AnnounceWritten gossips this node's Member.WrittenCatalog. It is called often with the same value, and may be
	// nil.
	AnnounceWritten func(catalog string)
	// Latency extends timeouts on busy hosts. The Catalog reports the servers' response times to it. If nil, a new
	// Meter is used.
	Latency *latency.Meter
	// Disk monitors the disk that holds Config.Dir. If nil, hangs are not detected.
	Disk Disk
	// DiscoveryDone reports whether the node has completed its initial farm discovery, which must precede bootstrapping
	// a catalog. If nil, discovery is assumed to be complete.
	DiscoveryDone func() bool
	// Attachment returns extra data to include in backups, currently the farm's revocations. Restore passes this data
	// to RestoreAttachment before replacing the catalog. Both functions may be nil.
	Attachment        func() []byte
	RestoreAttachment func([]byte) error
	// Streams accepts the raft streams that other nodes open to this one. Run closes it.
	Streams net.Listener
	// Dial opens a raft stream to the given peer address.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Conn returns a gRPC connection to the given peer address. The caller must not close it.
	Conn func(address string) (grpc.ClientConnInterface, error)

	clocks *clocks // set by Open
}

// A Disk detects hung disk operations; see package blobstore.
type Disk interface {
	// WatchDisk monitors one operation. The caller must call done when the operation completes.
	WatchDisk() (done func())
	IsHung() bool
}

type unwatchedDisk struct{}

func (unwatchedDisk) WatchDisk() func() { return func() {} }
func (unwatchedDisk) IsHung() bool      { return false }

// Farm lists the farm's members. Its methods are called often and must not block.
type Farm interface {
	// Members returns all known members, including this node and members that have failed or left. The caller
	// must not modify the result.
	Members() []member.Member
	// Member returns the member with the given ID, and whether it is known.
	Member(id string) (member.Member, bool)
}
