// Package puppets load-tests a few real nodes by emulating thousands of agents, called puppets, in one process. Each
// puppet has its own address and certificate, and speaks the real protocols: encrypted gossip, TLS and gRPC. Start with
// StartFarm, which returns a Farm of real servers and a Crowd of puppets.
//
// Puppets generate the traffic that a node would receive in a large farm, but do not communicate with each other. They
// can therefore measure the load on one node, but cannot show that a farm of that size works.
//
// The package requires Linux because it uses addresses throughout 127.0.0.0/8. A Crowd is safe for concurrent use.
package puppets

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A Crowd is the set of puppets in a farm. All puppets share three sockets, and the destination IP address determines
// which puppet is being contacted.
type Crowd struct {
	ca      *ecdsa.PrivateKey
	tokenID string
	gossip  *gossiper
	network *peers.Network
	server  *grpc.Server
	port    uint16 // peer listener port
	stop    context.CancelFunc
	work    sync.WaitGroup
	status  atomic.Pointer[adminapi.NodeStatus] // see Imitate
	calls   atomic.Int64
	pull    atomic.Pointer[pull] // most recently started pull

	mu      sync.Mutex
	puppets []*puppet
	byID    map[string]*puppet
}

// A puppet is an emulated agent.
type puppet struct {
	member.Member
	ip          netip.Addr
	certificate tls.Certificate
	network     *peers.Network
}

// Start creates n puppets for the farm identified by the server token. Real nodes are unaware of them until Join is
// called. The caller must close the Crowd.
func Start(ctx context.Context, server token.Token, n int) (*Crowd, error) {
	secret := server.Secret()
	c := &Crowd{ca: secret.CAKey(), tokenID: secret.NewAgentToken(time.Time{}).ID(), byID: map[string]*puppet{}}
	listener, err := listen(ctx)
	if err != nil {
		return nil, err
	}
	c.port = portOf(listener.Addr())

	if c.network, err = c.newNetwork(); err == nil {
		c.gossip, err = newGossiper(ctx, secret.GossipKey())
	}
	if err != nil {
		return nil, errors.Join(err, listener.Close())
	}

	c.server = c.newServer()
	ctx, c.stop = context.WithCancel(ctx)
	c.work.Go(func() { _ = c.server.Serve(peers.Listener(listener)) }) // returns on Close
	c.work.Go(func() { c.gossip.run(ctx) })

	for range n {
		if _, err := c.newPuppet(); err != nil {
			c.Close()
			return nil, err
		}
	}
	return c, nil
}

// Close closes all sockets without notifying the real nodes.
func (c *Crowd) Close() {
	c.stop()
	c.server.Stop()
	c.work.Wait()
	c.network.Close()
}

// Join introduces the puppets to the real node at gossipAddress. Call it for each running node; nodes that join later
// discover the puppets automatically.
func (c *Crowd) Join(ctx context.Context, gossipAddress string) error {
	return c.gossip.exchange(ctx, gossipAddress, true)
}

// Add adds a puppet and returns its ID. The real nodes discover the puppet through gossip rather than a direct join, as
// is typical in a large farm.
func (c *Crowd) Add() (string, error) {
	p, err := c.newPuppet()
	if err != nil {
		return "", err
	}
	c.gossip.announce(p.ID)
	return p.ID, nil
}

// Calls returns how many calls the real nodes have made to puppets.
func (c *Crowd) Calls() int64 { return c.calls.Load() }

// RedundantUpdates returns how many alive messages the real nodes have gossiped about puppets created by Start. These
// messages are redundant because every member already knows those puppets.
func (c *Crowd) RedundantUpdates() int64 { return c.gossip.redundantUpdates.Load() }

// KnowsActive reports whether the puppets have learned through gossip that the real node with the given ID is active.
func (c *Crowd) KnowsActive(id string) bool { return c.gossip.knowsActive(id) }

func (c *Crowd) all() []*puppet {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.puppets)
}

// firstNetwork is the second octet of every puppet's address. Real nodes use addresses outside 127.100.0.0/16.
const firstNetwork = 100

func (c *Crowd) newPuppet() (*puppet, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}

	id := token.NodeID(&key.PublicKey)
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: id, OrganizationalUnit: []string{"agent"}, SerialNumber: c.tokenID},
	}
	certificate, err := x509.CreateCertificate(rand.Reader, template, &x509.Certificate{}, &key.PublicKey, c.ca)
	if err != nil {
		return nil, fmt.Errorf("sign a puppet's certificate: %w", err)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	i := len(c.puppets)
	p := &puppet{
		ip:          netip.AddrFrom4([4]byte{127, firstNetwork, byte(i >> 8), byte(i)}),
		certificate: tls.Certificate{Certificate: [][]byte{certificate}, PrivateKey: key},
	}
	p.Member = member.Member{
		ID:       id,
		Name:     fmt.Sprintf("puppet-%d.example.com", i),
		BootID:   rand.Text(),
		Token:    c.tokenID,
		PeerAddr: netip.AddrPortFrom(p.ip, c.port).String(),
	}
	p.network = c.network

	c.puppets = append(c.puppets, p)
	c.byID[id] = p
	return p, c.gossip.add(p)
}

func (c *Crowd) withID(id string) *puppet {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byID[id]
}

// at returns the puppet that has the given local address, or nil if there is none.
func (c *Crowd) at(local net.Addr) *puppet {
	address, err := netip.ParseAddrPort(local.String())
	if err != nil {
		return nil
	}
	ip := address.Addr().As4()
	i := int(ip[2])<<8 | int(ip[3])

	c.mu.Lock()
	defer c.mu.Unlock()
	if ip[0] != 127 || ip[1] != firstNetwork || i >= len(c.puppets) {
		return nil
	}
	return c.puppets[i]
}

// listen opens a free TCP port on all addresses, so that one socket can serve every puppet. This is safe because
// clients cannot use the port without the farm's keys.
func listen(ctx context.Context) (net.Listener, error) {
	return hostnet.OS{}.Listen(ctx, "tcp4", ":0", peers.SocketOptions)
}

func portOf(a net.Addr) uint16 { return netip.MustParseAddrPort(a.String()).Port() }
