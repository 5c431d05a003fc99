package gossip

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// DefaultPort is the port for seeds without one.
const DefaultPort = 5946

// Config sets this node's identity and how it gossips. Start from Default.
type Config struct {
	// ID identifies the node for its whole life, in at most 64 bytes. It must be unique; a duplicate is logged as an error.
	ID string
	// Name is what people call the node, in at most 64 bytes. Server is its role.
	Name   string
	Server bool
	// BootID is different for every start of the node. At most 64 bytes.
	BootID string
	// Farm is the name of the farm. Nodes with another name are refused. At most 64 bytes.
	Farm string
	// Zone, Version, PeerAddr, PeerAddr6, Egress, ProtoMin and ProtoMax are announced at first; see member.Member.
	Zone, Version       string
	PeerAddr, PeerAddr6 string
	Egress              bool
	ProtoMin, ProtoMax  uint32

	// Listen is the UDP and TCP address for gossip, "ip:port". Default 0.0.0.0:5946.
	Listen string
	// Advertise is the "ip:port" that other nodes connect to. Port 0 means the port of Listen. Default "": the address in
	// Listen, which must then be a specific one.
	Advertise string
	// Seeds are the nodes to join, as "host:port" or "host". They may include this node. Without seeds the node is a farm of
	// one until another node joins it.
	Seeds []string
	// KnownPeers are addresses of members from before this node's restart. It tries to join them as well as the seeds.
	KnownPeers []string
	// HoldDown is the time for which an absent member stays in the ring. Default 10 minutes.
	HoldDown time.Duration
	// Keys are up to 8 AES-256 keys of 32 bytes for gossip. The first encrypts; all decrypt. Without keys, gossip is not
	// encrypted. SetKeys changes them.
	Keys [][]byte
	// TLSHandler gets the TCP connections that start with a TLS handshake, from its first byte. It must not block, and must
	// close the connection. Default nil: such connections are closed.
	TLSHandler func(net.Conn)
	// Ask sends this node's announcement to the node at a peer address. It returns that node's ID, as its certificate proves
	// it, and the answer: what Gossip.Answer returns there. It fails when no node answers in time. Required.
	Ask func(ctx context.Context, address string, announcement []byte) (id string, answer []byte, err error)
	// Trusted reports whether this node believes a member's reports about absent members. It must not block. Default nil: it
	// believes all members.
	Trusted func(id string) bool
	// Blocked reports whether a node must not be a member. It is called often; it must not block or call the Gossip. Call
	// ApplyBlocklist after its results have changed. Default nil: no node is blocked.
	Blocked func(id string) bool
	// Timings are intervals and timeouts. Default: LAN.
	Timings Timings
	// Transport replaces UDP and TCP on Listen. Default nil.
	Transport memberlist.Transport
}

// Timings contains the intervals and timeouts of gossip.
type Timings struct {
	// ProbeInterval is the time between two probes of a member, and ProbeTimeout the time for its answer. A member without
	// an answer counts as gone after about SuspicionMult further probe intervals.
	ProbeInterval, ProbeTimeout time.Duration
	SuspicionMult               int
	// GossipInterval is the time between two broadcasts of changes.
	GossipInterval time.Duration
	// ExchangeInterval is the time between two full exchanges with another member.
	ExchangeInterval time.Duration
	// StreamTimeout limits connecting to, writing to and reading from a node.
	StreamTimeout time.Duration
	// RetryMin and RetryMax limit the wait between two attempts to join while no seed answers.
	RetryMin, RetryMax time.Duration
	// RejoinInterval is the time between two attempts to reach absent seeds and members after the node has joined.
	RejoinInterval time.Duration
	// Settle is the time without further changes after which Changed receives a value, and SettleMax the longest delay.
	Settle, SettleMax time.Duration
	// DisagreeAfter is the time after which a different ring hash is reported.
	DisagreeAfter time.Duration
	// GoodbyeTimeout limits the time for announcing that this node stops.
	GoodbyeTimeout time.Duration
}

// LAN returns the timings for a datacenter, where a member that does not answer is detected within seconds.
func LAN() Timings {
	return Timings{
		ProbeInterval:    2 * time.Second,
		ProbeTimeout:     500 * time.Millisecond,
		SuspicionMult:    2,
		GossipInterval:   time.Second,
		ExchangeInterval: 30 * time.Second,
		StreamTimeout:    5 * time.Second,
		RetryMin:         500 * time.Millisecond,
		RetryMax:         30 * time.Second,
		RejoinInterval:   30 * time.Second,
		Settle:           200 * time.Millisecond,
		SettleMax:        2 * time.Second,
		DisagreeAfter:    time.Minute,
		GoodbyeTimeout:   3 * time.Second,
	}
}

// Local returns timings for several nodes on one machine, such as in tests. They are about ten times as fast as LAN.
func Local() Timings {
	return Timings{
		ProbeInterval:    100 * time.Millisecond,
		ProbeTimeout:     50 * time.Millisecond,
		SuspicionMult:    3,
		GossipInterval:   20 * time.Millisecond,
		ExchangeInterval: 2 * time.Second,
		StreamTimeout:    time.Second,
		RetryMin:         50 * time.Millisecond,
		RetryMax:         time.Second,
		RejoinInterval:   time.Second,
		Settle:           20 * time.Millisecond,
		SettleMax:        200 * time.Millisecond,
		DisagreeAfter:    5 * time.Second,
		GoodbyeTimeout:   time.Second,
	}
}

// Default returns a configuration that needs only ID, BootID, PeerAddr and Ask.
func Default() Config {
	return Config{
		Farm:     "pullonce",
		Egress:   true,
		ProtoMin: 1,
		ProtoMax: 1,
		Listen:   net.JoinHostPort("0.0.0.0", strconv.Itoa(DefaultPort)),
		HoldDown: 10 * time.Minute,
		Timings:  LAN(),
	}
}

// Validate checks that this node's entry can be encoded, that addresses and seeds can be parsed, that HoldDown and all
// timings are positive, that the keys have the right length, and that Ask is set. It returns all errors, joined, or nil.
func (c Config) Validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if _, err := encodeMeta(c.self(), c.Farm, maxPadding); err != nil {
		errs = append(errs, err)
	}
	if c.Transport == nil {
		if _, _, err := c.addresses(); err != nil {
			errs = append(errs, err)
		}
	}
	for _, seed := range slices.Concat(c.Seeds, c.KnownPeers) {
		if _, _, err := parseSeed(seed); err != nil {
			errs = append(errs, err)
		}
	}
	if c.Ask == nil {
		bad("gossip: Ask is not set")
	}
	if c.HoldDown <= 0 {
		bad("hold down %v: want more than 0", c.HoldDown)
	}
	if err := checkKeys(c.Keys); err != nil {
		bad("gossip: %w", err)
	}
	return errors.Join(append(errs, c.Timings.validate())...)
}

// validate returns an error for each duration that is not positive, and for a SuspicionMult below 1, joined. It returns
// nil when all values are valid.
func (t Timings) validate() error {
	var errs []error
	for name, d := range map[string]time.Duration{
		"probe interval": t.ProbeInterval, "probe timeout": t.ProbeTimeout, "gossip interval": t.GossipInterval,
		"exchange interval": t.ExchangeInterval, "stream timeout": t.StreamTimeout, "shortest retry": t.RetryMin,
		"longest retry": t.RetryMax, "rejoin interval": t.RejoinInterval, "settle time": t.Settle,
		"longest settle time": t.SettleMax, "goodbye timeout": t.GoodbyeTimeout, "disagreement": t.DisagreeAfter,
	} {
		if d <= 0 {
			errs = append(errs, fmt.Errorf("%s %v: want more than 0", name, d))
		}
	}
	if t.SuspicionMult < 1 {
		errs = append(errs, fmt.Errorf("suspicion multiplier %d: want 1 or more", t.SuspicionMult))
	}
	return errors.Join(errs...)
}

// self returns this node's entry at its start.
func (c Config) self() member.Member {
	return member.Member{
		ID: c.ID, Name: c.Name, Server: c.Server, BootID: c.BootID, Zone: c.Zone, Version: c.Version,
		PeerAddr: c.PeerAddr, PeerAddr6: c.PeerAddr6, State: member.Joining,
		Egress: c.Egress, ProtoMin: c.ProtoMin, ProtoMax: c.ProtoMax,
	}
}

// addresses parses the gossip addresses Listen and Advertise; without Advertise, the result is Listen for both. It
// fails when one is not ip:port, and when the advertised address is 0.0.0.0 or [::], to which other nodes cannot
// connect.
func (c Config) addresses() (listen, advertise netip.AddrPort, err error) {
	listen, err = netip.ParseAddrPort(c.Listen)
	if err != nil {
		return listen, advertise, fmt.Errorf("gossip listen address %q: want ip:port", c.Listen)
	}
	advertise = listen
	if c.Advertise != "" {
		advertise, err = netip.ParseAddrPort(c.Advertise)
		if err != nil {
			return listen, advertise, fmt.Errorf("gossip advertise address %q: want ip:port", c.Advertise)
		}
	}
	if advertise.Addr().IsUnspecified() {
		return listen, advertise, fmt.Errorf("gossip advertise address %s: want one address that others can reach", advertise)
	}
	return listen, advertise, nil
}
