package peers

import (
	"context"
	"errors"
	"net"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/pulls"
)

// Config holds the settings of a Network.
type Config struct {
	Self member.Member // this node: at least its ID and PeerAddr

	// MaxDirect is the largest number of agents that Gather leaves to its caller. Default: 64.
	MaxDirect int

	Upload   int64 // bytes a second to all peers; 0 means no limit
	Download int64 // bytes a second from all peers; 0 means no limit

	// EncryptLayers keeps lanes on TLS. A lane is clear only if it is false at both ends. Default: true.
	EncryptLayers bool
	// LaneCost is how many bytes of pieces must have found no free lane to a peer before another one is opened. With
	// the default of 4 MiB, its handshake adds a few percent to their CPU time, and small blobs get none.
	LaneCost int64

	// Dial opens a network connection to the peer listener at address. Nil means Dialer(hostnet.OS{}).
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Default returns the default settings. Self is empty.
func Default() Config {
	return Config{MaxDirect: MaxParallel, EncryptLayers: true, LaneCost: 4 << 20}
}

// Validate returns an error when Self has no id or no address.
func (c Config) Validate() error {
	if c.Self.ID == "" || c.Self.PeerAddr == "" {
		return errors.New("peers: a node ID and an address are required")
	}
	return nil
}

// Options are the optional parts of a Network.
type Options struct {
	// Streams takes over each incoming connection that DialStream has opened. It must not block. The connection
	// implements peerid.Holder. Nil means that such connections are refused.
	Streams func(net.Conn)
	// Member returns the member with an ID, for the calls PingBack and Forward of other nodes. Nil means that none is
	// known.
	Member func(id string) (member.Member, bool)
	// Status returns this node's status as JSON of the admin API, for Network.Status calls of other nodes. Nil means
	// none.
	Status func(context.Context) ([]byte, error)
	// Pulls returns the last pulls of this host as JSON, for other nodes. It may be nil.
	Pulls func(context.Context, pulls.Query) ([]byte, error)
}
