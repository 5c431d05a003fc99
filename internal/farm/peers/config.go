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
	Self member.Member // this node; ID and PeerAddr are required

	// MaxDirect is the number of agents above which Gather uses forwarders. Default: 64.
	MaxDirect int

	Upload   int64 // total bytes per second to peers; 0 means no limit
	Download int64 // total bytes per second from peers; 0 means no limit

	// EncryptLayers requires TLS on lanes. A lane is unencrypted only if this is false at both ends. Default: true.
	EncryptLayers bool
	// LaneCost controls when another lane to a peer is opened. When no lane is free, transfers use the ordinary
	// connection. A new lane is opened only after such transfers add up to LaneCost bytes. The default of 4 MiB keeps
	// handshake overhead low and avoids opening lanes for small blobs.
	LaneCost int64

	// Dial opens a network connection to the peer listener at address. Nil means Dialer(hostnet.OS{}).
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Default returns the default settings. Self is empty.
func Default() Config {
	return Config{MaxDirect: MaxParallel, EncryptLayers: true, LaneCost: 4 << 20}
}

// Validate returns an error if Self has no ID or no peer address.
func (c Config) Validate() error {
	if c.Self.ID == "" || c.Self.PeerAddr == "" {
		return errors.New("peers: a node ID and an address are required")
	}
	return nil
}

// Options are the optional parts of a Network.
type Options struct {
	// Streams takes ownership of each incoming connection that a peer opened with DialStream. The connection implements
	// peerid.Identifier. Streams must not block. If it is nil, such connections are rejected.
	Streams func(net.Conn)
	// Member looks up a member by ID for the PingBack and Forward handlers. If nil, all members are unknown.
	Member func(id string) (member.Member, bool)
	// Status returns this node's status for peers, in the admin API's JSON format. It may be nil.
	Status func(context.Context) ([]byte, error)
	// Pulls returns this host's recent pulls for peers, as JSON. It may be nil.
	Pulls func(context.Context, pulls.Query) ([]byte, error)
}
