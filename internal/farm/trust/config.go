package trust

import (
	"crypto/ecdsa"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// Config says how this node proves that it is a member.
type Config struct {
	Dir     string // the node's data directory
	Name    string // the node's name; under another name the same directory gets a new identity
	HasJoin bool   // the node joins others instead of creating its own farm

	// DirGuard prevents writes to Dir after it has been replaced. The default performs no check.
	DirGuard dirguard.Guard

	// Token is the text of a token, and TokenFile the path of a file that has or will have one.
	Token, TokenFile string
	// NewKey generates the key of a new identity, which determines the node's id. Default nil: a random P-256 key.
	NewKey func() (*ecdsa.PrivateKey, error)
}

// Parts connect a Trust with the rest of the node. Open calls none of them.
type Parts struct {
	// Network is the network of this host, over which an agent enrolls.
	Network hostnet.Network
	// Others returns the other live members for which keep returns true. keep must not block or retain the member.
	Others func(keep func(*member.Member) bool) []member.Member
	// JoinAddresses returns the gossip addresses, as host:port, at which this node looks for its farm.
	JoinAddresses func() []string
	// PeerAddress returns the advertised address of this node's peer listener.
	PeerAddress func() string
	// Conn returns the connection to the peer listener at an address.
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Changed is called after a change of GossipKey, TokenID or RevocationsHash.
	Changed func()
}
