package trust

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// Limits on unauthenticated connections, applied separately to the peer and gossip ports.
const (
	maxHandshakes      = 256
	maxWaiting         = 1024 // all nodes may connect to a blob's owner simultaneously
	maxHandshakesPerIP = 64
	// handshakeTimeout is generous because cancelling would only force a CPU-starved host to repeat the handshake.
	handshakeTimeout = 30 * time.Second
)

var errNotJoined = errors.New("this node has no certificate yet")

// Server implements peers.Secure. It accepts every member that is not revoked.
func (t *Trust) Server(ctx context.Context, raw net.Conn) (net.Conn, peerid.Peer, string, error) {
	own := t.peerCertificate()
	if own == nil {
		return nil, peerid.Peer{}, "", errNotJoined
	}

	ctx, slot, err := t.memberSlots.Acquire(ctx, raw)
	if err != nil {
		t.handshaker.Rejections.Add(raw.RemoteAddr(), err)
		return nil, peerid.Peer{}, "", err
	}
	defer slot.Release()

	c := &connection{raw: raw, table: &t.connections}
	c.Conn, err = t.handshaker.Server(ctx, raw, slot, handshake.Side{
		Certificate: own,
		Protocols: []string{
			peers.ProtocolGRPC, peers.ProtocolStream, peers.ProtocolLane, peers.ProtocolUnencryptedLane,
		},
		Verify: func(s tls.ConnectionState) error { return t.admit(c, s.PeerCertificates) },
	})
	if err != nil {
		t.connections.remove(c)
		return nil, peerid.Peer{}, "", err
	}

	return c, c.peer, c.ConnectionState().NegotiatedProtocol, nil
}

// Client implements peers.Secure. If gossip lists any members at address, the peer must be one of them.
func (t *Trust) Client(ctx context.Context, raw net.Conn, address, protocol string) (net.Conn, peerid.Peer, error) {
	own := t.peerCertificate()
	if own == nil {
		return nil, peerid.Peer{}, errNotJoined
	}

	c := &connection{raw: raw, table: &t.connections}
	verify := func(s tls.ConnectionState) error {
		if err := t.admit(c, s.PeerCertificates); err != nil {
			return err
		}
		if c.peer.Server && len(s.PeerCertificates) == 2 && t.credentials.Load() == nil {
			t.enrollNow(ctx)
			*own = *t.peerCertificate() // TLS sends the client's certificate after this function returns
		}
		return t.checkExpected(address, c.peer.ID)
	}

	var err error
	c.Conn, err = t.handshaker.Client(ctx, raw,
		handshake.Side{Certificate: own, Protocols: []string{protocol}, Verify: verify})
	if err != nil {
		t.connections.remove(c)
		return nil, peerid.Peer{}, err
	}

	return c, c.peer, nil
}

// peerCertificate returns a new chain for the peer port, or nil. During a rotation, it has two certificates for the
// same key. Nodes that know only the previous CA ignore the second, and connections survive the end of the rotation.
func (t *Trust) peerCertificate() *tls.Certificate {
	current := t.current()
	if current.ca == nil {
		return nil
	}

	chain := current.cert
	if own := t.credentials.Load(); own != nil && !own.ca.Equal(current.ca) {
		chain.Certificate = [][]byte{current.cert.Leaf.Raw, own.cert.Leaf.Raw}
	}
	return &chain
}

// enrollNow tries briefly to obtain an agent's certificate from the new CA, before the agent connects to a server that
// has switched. Without that certificate, the end of the rotation would close the connection and fail its requests.
func (t *Trust) enrollNow(ctx context.Context) {
	const limit, retryInterval = 2 * time.Second, 100 * time.Millisecond // the server may still be starting
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	for t.needsCertificate() {
		if err := t.enroll(ctx); err == nil || errors.Is(err, errRejected) || sleep.For(ctx, retryInterval) != nil {
			return
		}
	}
}

// identify verifies a chain that another node's peerCertificate returned.
func (t *Trust) identify(chain []*x509.Certificate) (principal, error) {
	previous, own := t.rotation.previous.Load(), t.credentials.Load()
	if own != nil {
		newest := chain
		if len(chain) == 2 && isSameNode(chain[0], chain[1]) && chain[1].CheckSignatureFrom(own.ca) == nil {
			newest = chain[1:]
		}
		if other, err := verifyNode(own.ca, newest); err == nil || previous == nil {
			return other, err
		}
	}
	return verifyNode(previous.ca, chain)
}

// isSameNode reports whether two certificates have the same key and role. TLS verifies possession of only the first
// key, and a connection keeps the role with which it was admitted.
func isSameNode(a, b *x509.Certificate) bool {
	return bytes.Equal(a.RawSubjectPublicKeyInfo, b.RawSubjectPublicKeyInfo) &&
		slices.Equal(a.Subject.OrganizationalUnit, b.Subject.OrganizationalUnit)
}

// admit verifies the peer's certificate chain for c. It registers c first, so that a concurrent revocation either makes
// the verification fail or closes c.
func (t *Trust) admit(c *connection, chain []*x509.Certificate) error {
	c.chain = chain
	t.connections.add(c)
	other, err := t.verify(chain)
	c.peer = other.Peer
	return err
}

// verify returns the identity in a certificate chain. It fails if the chain is invalid or the node is revoked.
func (t *Trust) verify(chain []*x509.Certificate) (principal, error) {
	other, err := t.identify(chain)
	if err != nil {
		return principal{}, err
	}
	if t.revocations.excludes(other) {
		return principal{}, handshake.Reject(handshake.Revoked, fmt.Errorf("node %s or its token is revoked", other.ID))
	}
	return other, nil
}

// checkExpected returns an error if gossip lists members at address and none has the given ID. An address can have
// several members, because a new host may reuse it before gossip removes the old host.
func (t *Trust) checkExpected(address, id string) error {
	var expected []string
	for _, m := range t.deps.Others(func(m *member.Member) bool { return m.PeerAddr == address }) {
		expected = append(expected, m.ID)
	}
	if len(expected) == 0 || slices.Contains(expected, id) {
		return nil
	}
	return handshake.Reject(handshake.WrongNode,
		fmt.Errorf("found node %s at %s, but expected %s", id, address, expected[0]))
}

// closeRevoked closes all open connections to revoked nodes, and to nodes that have only a retired CA's certificate.
func (t *Trust) closeRevoked() {
	for _, c := range t.connections.all() {
		if _, err := t.verify(c.chain); err != nil {
			t.connections.remove(c)
			// Interrupt pending I/O, and close the raw socket in the background. A TLS close would wait for the peer,
			// and even a socket close can block if sendfile is stuck on a hung disk.
			_ = c.raw.SetDeadline(time.Unix(1, 0))
			go func() { _ = c.raw.Close() }()
		}
	}
}

type connection struct {
	*tls.Conn
	raw   net.Conn
	chain []*x509.Certificate
	peer  peerid.Peer
	table *connections
}

// Close implements net.Conn.
func (c *connection) Close() error {
	c.table.remove(c)
	return c.Conn.Close()
}

// connections lists the open connections, for closeRevoked.
type connections struct {
	mu   sync.Mutex
	open map[*connection]bool
}

func (cs *connections) add(c *connection) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if cs.open == nil {
		cs.open = map[*connection]bool{}
	}
	cs.open[c] = true
}

func (cs *connections) remove(c *connection) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	delete(cs.open, c)
}

func (cs *connections) all() []*connection {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	return slices.Collect(maps.Keys(cs.open))
}
