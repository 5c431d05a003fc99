package peers

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/pullonce/pullonce/internal/admin/pulls"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// Config holds the settings of a Network.
type Config struct {
	Self member.Member // this node: at least its ID and PeerAddr

	// Silence is how long a connection may bring no byte during a call before the peer is probed. Default: 600 ms.
	Silence time.Duration
	// ProbeTimeout is how long a probe waits for the peer's answer. Default: 1 s. It grows on busy hosts, by up to 4 s.
	ProbeTimeout time.Duration
	// LostFor is how long a node that did not answer a probe is listed by Lost. Default: 10 s.
	LostFor time.Duration

	// MaxDirect is the largest number of agents that Gather leaves to its caller. Default: 64.
	MaxDirect int

	Upload   int64 // bytes a second to all peers; 0 means no limit
	Download int64 // bytes a second from all peers; 0 means no limit

	// Dial opens a network connection to the peer listener at address. Nil means Dialer(hostnet.OS{}).
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Default returns the default settings. Self is empty.
func Default() Config {
	return Config{Silence: 600 * time.Millisecond, ProbeTimeout: time.Second, LostFor: 10 * time.Second, MaxDirect: MaxParallel}
}

// Validate returns one error with all invalid settings, or nil.
func (c Config) Validate() error {
	var errs []error
	if c.Self.ID == "" || c.Self.PeerAddr == "" {
		errs = append(errs, errors.New("peers: this node has no id or no address"))
	}
	for name, d := range map[string]time.Duration{"Silence": c.Silence, "ProbeTimeout": c.ProbeTimeout, "LostFor": c.LostFor} {
		if d <= 0 {
			errs = append(errs, fmt.Errorf("peers: %s is %v; it must be positive", name, d))
		}
	}
	return errors.Join(errs...)
}

// Options are the optional parts of a Network.
type Options struct {
	// Secure does the TLS handshakes. Nil means plain connections: every node is believed to be who it says.
	Secure Secure
	// Streams takes over each incoming connection that DialStream has opened. It must not block. With Secure, the
	// connection implements peerid.Holder. Nil means that such connections are refused.
	Streams func(net.Conn)
	// Member returns the member with an ID, for the calls PingBack and Forward of other nodes. Nil means that none is known.
	Member func(id string) (member.Member, bool)
	// Status returns this node's status as JSON of the admin API, for Network.Status calls of other nodes. Nil means none.
	Status func(context.Context) ([]byte, error)
	// Pulls returns the last pulls of this host as JSON, for other nodes. It may be nil.
	Pulls func(context.Context, pulls.Query) ([]byte, error)
}
