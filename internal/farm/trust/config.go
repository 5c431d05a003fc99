package trust

import (
	"crypto/ecdsa"
	"net/netip"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// Config specifies how this node authenticates as a farm member.
type Config struct {
	Dir     string // the node's data directory
	Name    string // the node's name; changing it generates a new identity
	HasJoin bool   // the node joins others instead of creating its own farm

	// DirGuard prevents writes to Dir if the directory is replaced while the node runs. The zero value does not check.
	DirGuard dirguard.Guard

	// Token is a literal token. TokenFile is the path of a token file, which need not exist yet.
	Token, TokenFile string
	// NewKey generates the key for a new identity, which determines the node ID. If nil, a random P-256 key is used.
	NewKey func() (*ecdsa.PrivateKey, error)
}

// Deps holds the dependencies of a Trust. Open does not call any of them.
type Deps struct {
	// Network is the host network that an agent uses to enroll.
	Network hostnet.Network
	// Others returns the other live members for which keep returns true. keep must not block or retain the member.
	Others func(keep func(*member.Member) bool) []member.Member
	// JoinAddresses returns the gossip addresses, as host:port, at which this node looks for its farm.
	JoinAddresses func() []string
	// PeerAddress returns the advertised address of this node's peer listener.
	PeerAddress func() string
	// NextPeerAddress returns the address that will replace PeerAddress if the host at the given IP address becomes
	// this node's first member. It returns "" if PeerAddress would stay the same.
	NextPeerAddress func(member netip.Addr) string
	// Conn returns the connection to the peer listener at an address.
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Changed is called when the result of GossipKeys, TokenID or RevocationsHash changes.
	Changed func()
}
