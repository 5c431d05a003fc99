package trust

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// ProtocolJoin is the ALPN name of connections to a join server.
const ProtocolJoin = "pullonce-join/1"

// protocolRaft is the ALPN name of the catalog's Raft streams.
const protocolRaft = "pullonce-raft/1"

// memberProtocols are the ALPN names of connections between members: gRPC and the catalog's raft.
func memberProtocols() []string { return []string{"h2", protocolRaft} }

// A transport does the TLS handshakes of connections between members, and of those to join servers.
type transport struct {
	creds       *credentials
	connections *connections
	handshaker  *handshake.Handshaker
	// Members and joining nodes have separate slots, so that a flood at the gossip port keeps no member out.
	memberSlots, joinSlots *handshake.Limiter
}

func newTransport(cfg Config, creds *credentials, connections *connections, log *slog.Logger) *transport {
	return &transport{
		creds: creds, connections: connections,
		handshaker:  &handshake.Handshaker{Timeout: cfg.HandshakeTimeout, Refusals: handshake.NewRefusals(log)},
		memberSlots: handshake.NewLimiter(cfg.MaxHandshakes, cfg.MaxHandshakesPerIP),
		joinSlots:   handshake.NewLimiter(cfg.MaxHandshakes, cfg.MaxHandshakesPerIP),
	}
}

// Server does the server's side of a TLS handshake on a connection to the peer port. It returns the TLS connection, the
// calling node's ID from its certificate, and the ALPN protocol that it asked for. It blocks until the handshake is
// done, ctx ends, a deadline of raw passes, or Config.HandshakeTimeout is over.
//
// It fails with a handshake.RefusedError when the caller is not a member, is revoked, asks for no known protocol, or
// when too many handshakes run at once; and with ErrNotMember when this node has no valid certificate. After an error
// raw is closed.
func (t *transport) Server(ctx context.Context, raw net.Conn) (c net.Conn, id, protocol string, err error) {
	own := t.creds.valid()
	if own == nil {
		_ = raw.Close()
		return nil, "", "", ErrNotMember
	}
	ctx, slot, err := t.acquire(ctx, t.memberSlots, raw)
	if err != nil {
		return nil, "", "", err
	}
	defer slot.Release()
	conn, err := t.handshaker.Server(ctx, raw, slot, handshake.Side{
		Certificate: &own.pair, Protocols: memberProtocols(),
		Verify: func(s tls.ConnectionState) (err error) {
			id, err = t.creds.verifier(t.creds.state.Load(), x509.ExtKeyUsageClientAuth, 0).node(s.PeerCertificates, time.Now())
			return err
		},
	})
	if err != nil {
		return nil, "", "", err
	}
	open, err := t.register(conn, raw, id, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return nil, "", "", err
	}
	return open, id, open.protocol, nil
}

// Client does the client's side of a TLS handshake on a connection to the peer port at address, for one ALPN protocol.
// It returns the TLS connection and the other node's ID from its certificate. It blocks until the handshake is done,
// ctx ends, a deadline of raw passes, or Config.HandshakeTimeout is over.
//
// It fails with a handshake.RefusedError when the other side is not a member, is revoked, or is not the node that
// Config.ExpectedNode names; and with ErrNotMember when this node has no valid certificate. After an error raw is
// closed. The other side may refuse this node later: then the first Read fails.
func (t *transport) Client(ctx context.Context, raw net.Conn, address, protocol string) (c net.Conn, id string, err error) {
	own := t.creds.valid()
	if own == nil {
		_ = raw.Close()
		return nil, "", ErrNotMember
	}
	conn, err := t.handshaker.Client(ctx, raw, handshake.Side{
		Certificate: &own.pair, Protocols: []string{protocol},
		Verify: func(s tls.ConnectionState) (err error) {
			id, err = t.creds.verifier(t.creds.state.Load(), x509.ExtKeyUsageServerAuth, 0).node(s.PeerCertificates, time.Now())
			if err != nil {
				return err
			}
			return cmp.Or(t.checkExpected(address, id), t.checkRaft(protocol, id))
		},
	})
	if err != nil {
		return nil, "", err
	}
	open, err := t.register(conn, raw, id, x509.ExtKeyUsageServerAuth)
	if err != nil {
		return nil, "", err
	}
	return open, id, nil
}

// acquire gets a slot for an incoming connection. When there is none, it counts the refusal and closes the connection.
func (t *transport) acquire(ctx context.Context, l *handshake.Limiter, raw net.Conn) (context.Context, *handshake.Slot, error) {
	ctx, slot, err := l.Acquire(ctx, raw)
	if err != nil {
		_ = raw.Close()
		t.handshaker.Refusals.Add(raw.RemoteAddr(), err)
	}
	return ctx, slot, err
}

// checkExpected refuses a member when another one is expected at the address.
func (t *transport) checkExpected(address, id string) error {
	if t.creds.cfg.ExpectedNode == nil {
		return nil
	}
	if want, ok := t.creds.cfg.ExpectedNode(address); ok && want != id {
		return handshake.Refuse(handshake.WrongNode, fmt.Errorf("node %.64q answers at %s, where %.64q is expected", id, address, want))
	}
	return nil
}

// checkRaft refuses a Raft stream to an ordinary member whose ID was freed. Raft's configuration can still name the former holder
// of that ID, and Raft would send the whole catalog.
func (t *transport) checkRaft(protocol, id string) error {
	if _, freed := t.creds.state.Load().Readmitted[id]; freed && protocol == protocolRaft && !t.creds.IsTrusted(id) {
		return handshake.Refuse(handshake.WrongNode, fmt.Errorf("node %.64q is not the voter that had this id", id))
	}
	return nil
}

// register adds a connection to the table of connections that a revocation closes, and returns it. It fails with a
// handshake.RefusedError, and closes the connection, when the node was revoked or its CA became void during the handshake,
// which a node can delay. It adds the connection before it checks that, so a later change of the State finds the connection
// in the table.
func (t *transport) register(conn *tls.Conn, raw net.Conn, id string, usage x509.ExtKeyUsage) (*connection, error) {
	state := conn.ConnectionState()
	c := &connection{
		Conn: conn, raw: raw, id: id, protocol: state.NegotiatedProtocol, chain: state.PeerCertificates,
		usage: usage, keyHash: pki.KeyHash(state.PeerCertificates[0]), table: t.connections,
	}
	t.connections.add(c)
	if err := t.creds.recheck(t.creds.state.Load(), c); err != nil {
		c.abort()
		t.handshaker.Refusals.Add(raw.RemoteAddr(), err)
		return nil, err
	}
	return c, nil
}

// acceptJoin does the server's side of a TLS handshake with a node that joins or renews its certificate. It does not
// authenticate the client. This node's own certificate may have expired: otherwise a farm that was switched off for long
// could not come back. It fails with a handshake.RefusedError, and with ErrNotMember when this node has no certificate or is
// in mode FromFiles. After an error raw is closed.
func (t *transport) acceptJoin(ctx context.Context, raw net.Conn, slot *handshake.Slot) (*tls.Conn, error) {
	own := t.creds.own.Load()
	if own == nil || t.creds.cfg.Mode == FromFiles {
		_ = raw.Close()
		return nil, ErrNotMember
	}
	// The certificate of the root key tells the client which farm this is.
	pair := own.pair
	pair.Certificate = [][]byte{pair.Certificate[0], t.creds.state.Load().Root}
	return t.handshaker.Server(ctx, raw, slot, handshake.Side{
		Certificate: &pair, Protocols: []string{ProtocolJoin}, Verify: func(tls.ConnectionState) error { return nil },
	})
}

// dialJoin does the client's side of a TLS handshake with a join server. It fails with a handshake.RefusedError when the
// server does not claim to belong to the farm with that fingerprint. The claim proves nothing, but saves a request to a
// server of another farm. After an error raw is closed.
func (t *transport) dialJoin(ctx context.Context, raw net.Conn, farm pki.Fingerprint) (*tls.Conn, error) {
	return t.handshaker.Client(ctx, raw, handshake.Side{Protocols: []string{ProtocolJoin}, Verify: func(s tls.ConnectionState) error {
		if !slices.ContainsFunc(s.PeerCertificates, func(c *x509.Certificate) bool { return pki.FingerprintOf(c.Raw) == farm }) {
			return handshake.Refuse(handshake.WrongCA, fmt.Errorf("belongs to another farm than %s", farm))
		}
		return nil
	}})
}
