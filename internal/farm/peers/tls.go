package peers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"syscall"

	"google.golang.org/grpc/credentials"

	"github.com/pullonce/pullonce/internal/farm/peerid"
)

// The ALPN protocols of connections between members.
const (
	ProtocolCalls  = "h2"              // gRPC
	ProtocolStream = "pullonce-raft/1" // for Options.Streams
	ProtocolLane   = "pullonce-lane/1" // gRPC with only the calls that move a piece
	// ProtocolClearLane is a lane whose client would go on without TLS. See agreeOnClear.
	ProtocolClearLane = "pullonce-clear-lane/1"
)

// Secure does the TLS handshakes between members. Both methods return when the handshake is over, ctx ends or raw is
// closed. On an error the caller closes raw. The returned connection must pass every Read, Write and Close on to raw
// and return its errors, wrapped or not. Both methods must be safe for concurrent use.
type Secure interface {
	// Client does the handshake of an outgoing connection to the peer listener at address. It returns what the peer's
	// certificate proves.
	Client(ctx context.Context, raw net.Conn, address, protocol string) (c net.Conn, peer peerid.Peer, err error)
	// Server does the handshake of an incoming connection. It also returns the protocol that the peer requested.
	Server(ctx context.Context, raw net.Conn) (c net.Conn, peer peerid.Peer, protocol string, err error)
}

// A tlsDialer does TLS handshakes through Secure and shares I/O buffers between the connections.
type tlsDialer struct {
	secure  Secure
	buffers *ioBuffers
	// onRefused is called when a handshake fails although the network works, for example because of a certificate.
	onRefused func(address string, why error)
}

// client does the TLS handshake of an outgoing connection. a records when bytes arrive; it may be nil. When the
// handshake fails, client closes raw, and calls reportRefusal.
func (d *tlsDialer) client(ctx context.Context, raw net.Conn, address, protocol string, a *arrivals) (*tlsConn, error) {
	records := newRecordConn(raw, d.buffers, a)
	c, peer, err := d.secure.Client(ctx, records, address, protocol)
	if err != nil {
		_ = raw.Close()
		d.reportRefusal(ctx, address, err)
		return nil, fmt.Errorf("TLS handshake with %s: %w", address, err)
	}
	secured := newTLSConn(c, records, peer)
	// With TLS 1.3 a server that refuses this node's certificate says so only after the client's handshake is over.
	secured.firstReadFailed = func(err error) { d.reportRefusal(ctx, address, err) }
	return secured, nil
}

// server does the handshake of an incoming connection. It returns the protocol that the peer requested. sentBytes
// reports whether the peer has sent anything at all.
func (d *tlsDialer) server(
	ctx context.Context, raw net.Conn, a *arrivals,
) (c *tlsConn, protocol string, sentBytes bool, err error) {
	records := newRecordConn(raw, d.buffers, a)
	secured, peer, protocol, err := d.secure.Server(ctx, records)
	if err != nil {
		return nil, "", records.gotBytes, err
	}
	return newTLSConn(secured, records, peer), protocol, true, nil
}

// reportRefusal passes a failed handshake to onRefused. It does nothing when err only says that the connection was
// lost, or when ctx has ended.
func (d *tlsDialer) reportRefusal(ctx context.Context, address string, err error) {
	for _, lost := range []error{
		io.EOF, io.ErrUnexpectedEOF, net.ErrClosed, os.ErrDeadlineExceeded, context.Canceled, context.DeadlineExceeded,
		syscall.ECONNRESET, syscall.EPIPE, io.ErrClosedPipe,
	} {
		if errors.Is(err, lost) {
			return
		}
	}
	if ctx.Err() == nil {
		d.onRefused(address, err)
	}
}

// clientCredentials are the gRPC credentials of the connection to one peer.
type clientCredentials struct {
	*tlsDialer
	address  string
	arrivals *arrivals
}

// ClientHandshake implements credentials.TransportCredentials.
func (c clientCredentials) ClientHandshake(
	ctx context.Context, _ string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, err := c.client(ctx, raw, c.address, ProtocolCalls, c.arrivals)
	if err != nil {
		return nil, nil, err
	}
	return conn, connInfo{AuthInfo: tlsInfo{}, open: conn.open, peer: conn.peer}, nil
}

// ServerHandshake implements credentials.TransportCredentials.
func (clientCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("client credentials cannot be used for a server handshake")
}

// Info implements credentials.TransportCredentials.
func (clientCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone implements credentials.TransportCredentials.
func (c clientCredentials) Clone() credentials.TransportCredentials { return c }

// OverrideServerName implements credentials.TransportCredentials. Certificates carry node ids and no host names.
func (clientCredentials) OverrideServerName(string) error { return nil }

// tlsInfo tells gRPC that a connection is encrypted.
type tlsInfo struct{}

// AuthType implements credentials.AuthInfo.
func (tlsInfo) AuthType() string { return "tls" }

// GetCommonAuthInfo returns the security level for gRPC.
func (tlsInfo) GetCommonAuthInfo() credentials.CommonAuthInfo {
	return credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}
}
