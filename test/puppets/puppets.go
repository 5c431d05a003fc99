// Package puppets emulates thousands of agents in one process, around a few real nodes. Each puppet has its own address
// and certificate, and speaks the real protocols: encrypted gossip, TLS and gRPC. Begin with StartFarm, which returns a
// Farm of real servers and a Crowd of puppets.
//
// Puppets send a real node what the agents of a large farm would send it. Because they send each other nothing, they
// measure the load on one node in a farm of that size, but do not show that such a farm works.
//
// The addresses are in 127.0.0.0/8, so the package needs Linux. A Crowd is safe for concurrent use.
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
)

// A Crowd holds a farm's puppets. They share three sockets and are distinguished by the address that a real node dials.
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
	c.work.Go(func() { _ = c.server.Serve(peers.Listener(listener)) }) // until Close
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

// Add adds a puppet and returns its ID. The real nodes discover it through gossip, as most members of a large farm
// would.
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

// RedundantUpdates returns the number of redundant announcements that real nodes have sent about the initial puppets.
func (c *Crowd) RedundantUpdates() int64 { return c.gossip.redundantUpdates.Load() }

// KnowsActive reports whether gossip has told the puppets that a real node is active.
func (c *Crowd) KnowsActive(id string) bool { return c.gossip.knowsActive(id) }

func (c *Crowd) all() []*puppet {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.puppets)
}

// firstNetwork is the second octet of puppet addresses: puppet i uses 127.firstNetwork.0.0 + i. Real nodes use lower
// addresses.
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
		ID: id, Name: fmt.Sprintf("puppet-%d.example.com", i), BootID: rand.Text(), Token: c.tokenID,
		PeerAddr: netip.AddrPortFrom(p.ip, c.port).String(),
	}
	p.network = c.network
	c.puppets, c.byID[id] = append(c.puppets, p), p
	return p, c.gossip.add(p)
}

func (c *Crowd) withID(id string) *puppet {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byID[id]
}

// at returns the puppet with the local address of a connection, or nil.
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

// listen opens a free TCP port on all addresses. Clients without the farm's keys gain nothing by connecting.
func listen(ctx context.Context) (net.Listener, error) {
	return (&net.ListenConfig{Control: peers.SocketOptions}).Listen(ctx, "tcp4", ":0")
}

func portOf(a net.Addr) uint16 { return netip.MustParseAddrPort(a.String()).Port() }
