package search

import (
	"context"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/ring"
)

// A Farm provides this node's view of the farm's members. Its methods do not block, and callers must not modify the
// results.
type Farm interface {
	// View returns the current ring.
	View() *ring.View
	// Lookup returns the member with the given ID.
	Lookup(id string) (member.Member, bool)
	// Status returns the result of the latest probe of a node.
	Status(id string) Status
	// Gone returns the ring members that are no longer running.
	Gone() []string
	// Impaired returns the peers that cannot store blobs.
	Impaired() []string
	// Lost returns all peers that are unresponsive, down, gone or impaired.
	Lost() []string
	// IsIsolated reports whether this node has peers but cannot reach any of them.
	IsIsolated() bool
}

// A Status describes a node's health. It duplicates peers.Status, so that this package does not depend on the network
// stack.
type Status int

// The possible results of a probe.
const (
	Responsive   Status = iota // no probe has failed recently
	Unresponsive               // a probe timed out, but the node may only be busy
	Down                       // the node rejects connections
)

// A Prober pings peers and updates their Status.
type Prober interface {
	// Reachable reports whether the peer responds to a ping.
	Reachable(ctx context.Context, m member.Member) bool
	// AwaitUnresponsive blocks until the peer stops responding. It returns false if ctx is cancelled first.
	AwaitUnresponsive(ctx context.Context, m member.Member) bool
}
