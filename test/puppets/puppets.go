// Package puppets emulates thousands of agents in one process, around a few real nodes. Each puppet has its own address
// and certificate, and speaks the real protocols: encrypted gossip, TLS and gRPC.
//
// Puppets send a real node what the agents of a large farm would send it. Because they send each other nothing, they
// show what one node costs in a farm of that size, and not that such a farm works.
//
// The addresses are in 127.0.0.0/8, so the package needs Linux. Goroutines may share a Crowd.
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

// A Crowd is the puppets of one farm. They share three sockets; the address that a real node dials tells the puppets
// apart.
type Crowd struct {
	ca      *ecdsa.PrivateKey
	tokenID string
	gossip  *gossiper
	network *peers.Network
	server  *grpc.Server
	port    uint16 // of the peer listener
	stop    context.CancelFunc
	work    sync.WaitGroup
	status  atomic.Pointer[adminapi.NodeStatus] // see Imitate
	calls   atomic.Int64
	pull    atomic.Pointer[pull] // the last one that has begun

	mu      sync.Mutex
	puppets []*puppet
	byID    map[string]*puppet
}

// A puppet is one agent.
type puppet struct {
	member.Member
	ip          netip.Addr
	certificate tls.Certificate
	network     *peers.Network
}

// Start creates n puppets for the farm of a server token. No real node knows them before Join. The caller closes the
// Crowd.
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

// Close closes all sockets. To the real nodes, the puppets vanish.
func (c *Crowd) Close() {
	c.stop()
	c.server.Stop()
	c.work.Wait()
	c.network.Close()
}

// Join makes the puppets members of the farm of the real node at a gossip address. The other real nodes learn of them
// from Join too, or when they join later.
func (c *Crowd) Join(ctx context.Context, gossipAddress string) error {
	return c.gossip.exchange(ctx, gossipAddress, true)
}

// Add lets one more puppet join, and returns its ID. The real nodes hear of it by gossip, as most members do.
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

// OldNews returns how often the real nodes have announced a puppet that the whole farm has known from the start.
func (c *Crowd) OldNews() int64 { return c.gossip.oldNews.Load() }

// KnowsActive reports whether gossip has told the puppets that a real node is active.
func (c *Crowd) KnowsActive(id string) bool { return c.gossip.knowsActive(id) }

func (c *Crowd) all() []*puppet {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.puppets)
}

// Puppet number i has the address 127.firstNetwork.0.0 + i. Real nodes have lower addresses.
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

// withID returns the puppet with an ID, or nil.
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

// listen opens a free TCP port on all addresses. Who lacks the farm's keys gets nothing from it.
func listen(ctx context.Context) (net.Listener, error) {
	return (&net.ListenConfig{Control: peers.SocketOptions}).Listen(ctx, "tcp4", ":0")
}

func portOf(a net.Addr) uint16 { return netip.MustParseAddrPort(a.String()).Port() }
