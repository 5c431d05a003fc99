package gossip_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// network is an in-memory gossip network that can simulate partitions. It must be used in a synctest bubble.
type network struct {
	mu          sync.Mutex
	nodes       map[string]*transport
	partitioned func(from, to string) bool
	// dropsPackets drops all UDP packets without affecting TCP connections. Set it before the first node starts.
	dropsPackets bool
}

func newNetwork(t *testing.T) *network {
	// memberlist does not wait for its last probe on shutdown, so give that goroutine time to exit.
	t.Cleanup(func() { time.Sleep(time.Minute) })
	return &network{nodes: make(map[string]*transport)}
}

// setPartition drops traffic between the addresses for which partitioned returns true. Pass nil to heal the partition.
func (n *network) setPartition(partitioned func(from, to string) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.partitioned = partitioned
}

// route returns the destination's transport, or nil if there is none, and reports whether the traffic is dropped.
func (n *network) route(from, to string) (*transport, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	_, attached := n.nodes[from]
	return n.nodes[to], !attached || n.partitioned != nil && n.partitioned(from, to)
}

func (n *network) attach(address string) *transport {
	t := &transport{
		net:     n,
		address: address,
		packets: make(chan *memberlist.Packet, 1024),
		streams: make(chan net.Conn, 64),
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.nodes[address] = t
	return t
}

// detach disconnects a node from the network without notifying its peers.
func (n *network) detach(address string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.nodes, address)
}

type transport struct {
	net     *network
	address string
	packets chan *memberlist.Packet
	streams chan net.Conn
}

func (t *transport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	a := netip.MustParseAddrPort(t.address)
	return a.Addr().AsSlice(), int(a.Port()), nil
}

func (t *transport) WriteTo(b []byte, to string) (time.Time, error) {
	dest, dropped := t.net.route(t.address, to)
	if dest == nil || dropped || t.net.dropsPackets {
		return time.Now(), nil
	}

	from := net.UDPAddrFromAddrPort(netip.MustParseAddrPort(t.address))
	select {
	case dest.packets <- &memberlist.Packet{Buf: append([]byte(nil), b...), From: from, Timestamp: time.Now()}:
	default:
	}
	return time.Now(), nil
}

func (t *transport) DialTimeout(to string, timeout time.Duration) (net.Conn, error) {
	dest, dropped := t.net.route(t.address, to)
	if dropped {
		time.Sleep(timeout)
		return nil, errors.New("timeout")
	}
	if dest == nil {
		return nil, errors.New("connection refused")
	}

	client, server := net.Pipe()
	select {
	case dest.streams <- server:
		return client, nil
	default:
		return nil, errors.New("connection refused")
	}
}

func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.packets }
func (t *transport) StreamCh() <-chan net.Conn           { return t.streams }

func (t *transport) Shutdown() error {
	t.net.detach(t.address)
	for {
		select {
		case conn := <-t.streams:
			_ = conn.Close()
		default:
			return nil
		}
	}
}

// node is a running Gossip instance on the in-memory network.
type node struct {
	*gossip.Gossip
	net     *network
	address string
	cancel  context.CancelFunc
	done    chan error
}

func (n *network) address(i int) string { return fmt.Sprintf("10.0.%d.%d:5946", i/250, i%250+1) }

func (n *network) config(i int, seeds ...string) gossip.Config {
	cfg := gossip.Default()
	cfg.ID = fmt.Sprintf("node-%03d", i)
	cfg.Name = fmt.Sprint("host-", i)
	cfg.Server = i < 3
	cfg.BootID = "boot-1"
	cfg.Zone = fmt.Sprintf("zone-%d", i%3)
	cfg.PeerAddr = fmt.Sprintf("10.0.%d.%d:5947", i/250, i%250+1)
	cfg.Seeds = seeds
	cfg.Key = key(1)
	return cfg
}

// start starts a node at address i and immediately marks it as active. The node runs until the test finishes.
func (n *network) start(t *testing.T, i int, cfg gossip.Config) *node {
	t.Helper()
	nd := n.startJoining(t, i, cfg)
	nd.activate(t)
	return nd
}

func (n *network) startJoining(t *testing.T, i int, cfg gossip.Config) *node {
	t.Helper()
	nd := &node{net: n, address: n.address(i), done: make(chan error, 1)}
	cfg.Transport = n.attach(nd.address)
	g, err := gossip.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	nd.Gossip = g
	nd.cancel = cancel
	go func() { nd.done <- g.Run(ctx) }()
	t.Cleanup(nd.stop)

	<-g.Started()
	return nd
}

func (nd *node) activate(t *testing.T) {
	t.Helper()
	if err := nd.UpdateSelf(func(m *member.Member) { m.State = member.Active }); err != nil {
		t.Fatal(err)
	}
}

// stop shuts the node down gracefully, as SIGTERM would.
func (nd *node) stop() {
	nd.cancel()
	nd.done <- <-nd.done
}

// kill simulates a crash by stopping the node without notifying its peers.
func (nd *node) kill() {
	nd.net.detach(nd.address)
	nd.stop()
}

func ids(members []member.Member) []string {
	var out []string
	for _, m := range members {
		out = append(out, m.ID)
	}
	return out
}

// eventually polls cond on the fake clock, and fails the test if it does not return true within the timeout.
func eventually(t *testing.T, timeout time.Duration, desc string, cond func() bool) {
	t.Helper()
	for end := time.Now().Add(timeout); !cond(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out after %v waiting until %s", timeout, desc)
		}
	}
}

// always polls cond for the given duration, and fails the test if it ever returns false.
func always(t *testing.T, duration time.Duration, desc string, cond func() bool) {
	t.Helper()
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		if !cond() {
			t.Fatalf("condition no longer holds: %s", desc)
		}
	}
}
