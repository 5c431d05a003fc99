package gossip

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/version"
)

// DefaultPort is used for seeds that do not specify a port.
const DefaultPort = 5946

// Config holds this node's identity and gossip settings. Start with the result of Default and override fields as
// needed.
type Config struct {
	// ID is the node's permanent identifier, at most 64 bytes long. It must be unique; Conflict reports duplicates.
	ID string
	// Name is the node's display name, at most 64 bytes long.
	Name   string
	Server bool
	// BootID changes each time the node starts. It is at most 64 bytes long.
	BootID string
	// Zone, Version, PeerAddr, PeerAddr6, Egress, ProtoMin and ProtoMax are the initial metadata; see member.Member.
	Zone, Version       string
	PeerAddr, PeerAddr6 string
	Egress              bool
	ProtoMin, ProtoMax  uint32
	// Retention is the value of member.Member.Retention.
	Retention uint32

	// Listen is the "ip:port" for gossip over UDP and TCP. The default, [::]:5946, also covers IPv4.
	Listen string
	// Advertise is the "ip:port" that other nodes connect to. Port 0 means the listening port. It defaults to Listen,
	// and is required if Listen is a wildcard address.
	Advertise string
	// Seeds are the nodes to join, as "host:port" or "host". They may include this node. Without seeds, the node runs
	// standalone until another node joins it.
	Seeds []string
	// AddressFile, if set, stores some member addresses so that the node can rejoin after a restart even if all seeds
	// are gone.
	AddressFile string
	// DirGuard prevents writes to AddressFile after the data directory has been replaced.
	DirGuard dirguard.Guard
	// HoldDown is how long an absent member stays in the ring. The default is 10 minutes.
	HoldDown time.Duration
	// Key is the 32-byte AES-256 key that encrypts gossip. If it is nil, the node neither sends nor accepts gossip
	// until SetKey is called.
	Key []byte
	// TLSHandler receives TCP connections that start with a TLS handshake, before any data is consumed. It must not
	// block, and must close the connection. If it is nil, TLS connections are rejected.
	TLSHandler func(net.Conn)
	// Blocked, if non-nil, reports whether to exclude a node from the farm. It is called often, and must not block or
	// call Gossip methods. Call ApplyBlocklist when its results change.
	Blocked func(member.Member) bool
	// Timings holds the protocol's intervals and timeouts. The default is LAN().
	Timings Timings
	// Network provides access to the host's network. The default is hostnet.OS.
	Network hostnet.Network
	// Transport, if non-nil, is used instead of opening sockets on Listen.
	Transport memberlist.Transport
}

// Timings contains the intervals and timeouts of gossip.
type Timings struct {
	// ProbeInterval is the interval between failure detection probes, and ProbeTimeout limits each probe. A member that
	// fails a probe is marked as gone after about SuspicionMult more intervals.
	ProbeInterval, ProbeTimeout time.Duration
	SuspicionMult               int
	// GossipInterval is the interval between broadcasts of changes.
	GossipInterval time.Duration
	// ExchangeInterval is the interval between full state exchanges with another member.
	ExchangeInterval time.Duration
	// StreamTimeout limits a state exchange once the connection is established. It is long because an exchange that
	// times out must be repeated, which adds work for an overloaded node.
	StreamTimeout time.Duration
	// RetryMin and RetryMax bound the backoff between join attempts while no seed responds.
	RetryMin, RetryMax time.Duration
	// RejoinInterval is how often a node tries to contact absent seeds and members after it has joined.
	RejoinInterval time.Duration
	// Debounce is the debounce interval for Changed. DebounceMax caps the total delay.
	Debounce, DebounceMax time.Duration
	// DisagreeAfter is how long a ring hash mismatch must persist before it is reported. Duplicate IDs must persist
	// three times as long.
	DisagreeAfter time.Duration
	// LeaveTimeout limits the time spent announcing this node's shutdown.
	LeaveTimeout time.Duration
}

// LAN returns timings for a datacenter. They are conservative, so that overloaded hosts are not mistaken for dead ones.
// Detecting a dead member takes about 40 s with up to ten nodes, plus 30 s for each tenfold increase. This does not
// delay pulls, which probe peers directly.
func LAN() Timings {
	return Timings{
		ProbeInterval:    5 * time.Second,
		ProbeTimeout:     3 * time.Second,
		SuspicionMult:    6,
		GossipInterval:   time.Second,
		ExchangeInterval: 30 * time.Second,
		StreamTimeout:    30 * time.Second,
		RetryMin:         500 * time.Millisecond,
		RetryMax:         30 * time.Second,
		RejoinInterval:   30 * time.Second,
		Debounce:         200 * time.Millisecond,
		DebounceMax:      2 * time.Second,
		DisagreeAfter:    time.Minute,
		LeaveTimeout:     3 * time.Second,
	}
}

// Default returns a configuration that needs only ID, BootID and PeerAddr.
func Default() Config {
	return Config{
		Egress:   true,
		ProtoMin: version.Protocol,
		ProtoMax: version.Protocol,
		Listen:   net.JoinHostPort("::", strconv.Itoa(DefaultPort)),
		HoldDown: 10 * time.Minute,
		Timings:  LAN(),
		Network:  hostnet.OS{},
	}
}

// Validate checks the configuration and returns all errors, joined.
func (c Config) Validate() error {
	_, err := encodeMeta(c.self(), maxPadding)
	errs := []error{err, c.Timings.validate()}

	if c.Transport == nil {
		_, _, err := c.addresses()
		errs = append(errs, err)
	}
	for _, seed := range c.Seeds {
		_, _, err := parseSeed(seed)
		errs = append(errs, err)
	}

	if c.HoldDown <= 0 {
		errs = append(errs, fmt.Errorf("gossip.hold_down must be positive, got %v", c.HoldDown))
	}
	if c.Key != nil {
		errs = append(errs, checkKey(c.Key))
	}

	return errors.Join(errs...)
}

const keyBytes = 32

func checkKey(key []byte) error {
	if len(key) != keyBytes {
		return fmt.Errorf("gossip key has %d bytes, expected %d", len(key), keyBytes)
	}
	return nil
}

func (t Timings) validate() error {
	var errs []error
	for name, d := range map[string]time.Duration{
		"probe interval":    t.ProbeInterval,
		"probe timeout":     t.ProbeTimeout,
		"gossip interval":   t.GossipInterval,
		"exchange interval": t.ExchangeInterval,
		"stream timeout":    t.StreamTimeout,
		"shortest retry":    t.RetryMin,
		"longest retry":     t.RetryMax,
		"rejoin interval":   t.RejoinInterval,
		"debounce":          t.Debounce,
		"longest debounce":  t.DebounceMax,
		"leave timeout":     t.LeaveTimeout,
		"disagreement":      t.DisagreeAfter,
	} {
		if d <= 0 {
			errs = append(errs, fmt.Errorf("%s must be positive, got %v", name, d))
		}
	}

	if t.SuspicionMult < 1 {
		errs = append(errs, fmt.Errorf("the multiplier for the gossip failure detection timeout must be at "+
			"least 1, got %d", t.SuspicionMult))
	}

	return errors.Join(errs...)
}

// self returns this node's initial member entry.
func (c Config) self() member.Member {
	return member.Member{
		ID:        c.ID,
		Name:      c.Name,
		Server:    c.Server,
		BootID:    c.BootID,
		Zone:      c.Zone,
		Version:   c.Version,
		PeerAddr:  c.PeerAddr,
		PeerAddr6: c.PeerAddr6,
		State:     member.Joining,
		Egress:    c.Egress,
		ProtoMin:  c.ProtoMin,
		ProtoMax:  c.ProtoMax,
		Retention: c.Retention,
	}
}

// addresses parses Listen and Advertise. If Advertise is empty, it defaults to Listen.
func (c Config) addresses() (listen, advertise netip.AddrPort, err error) {
	listen, err = netip.ParseAddrPort(c.Listen)
	if err != nil {
		return listen, advertise, fmt.Errorf("invalid gossip listen address %q: expected ip:port", c.Listen)
	}

	advertise = listen
	if c.Advertise != "" {
		advertise, err = netip.ParseAddrPort(c.Advertise)
		if err != nil {
			return listen, advertise, fmt.Errorf("invalid gossip advertise address %q: expected ip:port", c.Advertise)
		}
	}
	if advertise.Addr().IsUnspecified() {
		return listen, advertise, fmt.Errorf("gossip advertise address %s must be a specific, reachable address",
			advertise)
	}

	return listen, advertise, nil
}
