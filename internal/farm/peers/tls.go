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
	ProtocolGRPC   = "h2"              // gRPC
	ProtocolStream = "pullonce-raft/1" // for Options.Streams
	ProtocolLane   = "pullonce-lane/1" // gRPC for piece transfers only
	// ProtocolUnencryptedLane requests a lane that switches to unencrypted mode. See negotiateUnencrypted.
	ProtocolUnencryptedLane = "pullonce-clear-lane/1"
)

// Secure performs TLS handshakes between members. Both methods must be safe for concurrent use. They block until the
// handshake completes, ctx is done or raw is closed. On error, the caller closes raw.
//
// The returned connection must perform all I/O through raw, close raw when it is closed, and propagate raw's errors.
type Secure interface {
	// Client performs the handshake with the peer listener at address and returns the peer's verified identity.
	Client(ctx context.Context, raw net.Conn, address, protocol string) (c net.Conn, peer peerid.Peer, err error)
	// Server performs the handshake for an incoming connection. It also returns the negotiated protocol.
	Server(ctx context.Context, raw net.Conn) (c net.Conn, peer peerid.Peer, protocol string, err error)
}

// A tlsDialer does TLS handshakes through Secure and shares I/O buffers between the connections.
type tlsDialer struct {
	secure  Secure
	buffers *ioBuffers
	// onRejected is called when a handshake is rejected, for example because of a bad certificate. It is not called for
	// network errors.
	onRejected func(address string, cause error)
}

// client performs the TLS handshake for an outgoing connection. On failure, it closes raw and calls reportRejection.
// The readActivity may be nil.
func (d *tlsDialer) client(
	ctx context.Context, raw net.Conn, address, protocol string, a *readActivity,
) (*tlsConn, error) {
	records := newRecordConn(raw, d.buffers, a)
	c, peer, err := d.secure.Client(ctx, records, address, protocol)
	if err != nil {
		_ = raw.Close()
		d.reportRejection(ctx, address, err)
		return nil, fmt.Errorf("TLS handshake with %s: %w", address, err)
	}

	secured := newTLSConn(c, records, peer)
	// Also report a failure of the first read. In TLS 1.3, a client learns that its certificate was rejected only after
	// its handshake completes.
	secured.firstReadFailed = func(err error) { d.reportRejection(ctx, address, err) }
	return secured, nil
}

// server performs the handshake for an incoming connection. sentBytes reports whether the peer sent any data.
func (d *tlsDialer) server(
	ctx context.Context, raw net.Conn, a *readActivity,
) (c *tlsConn, protocol string, sentBytes bool, err error) {
	records := newRecordConn(raw, d.buffers, a)
	secured, peer, protocol, err := d.secure.Server(ctx, records)
	if err != nil {
		return nil, "", records.gotBytes, err
	}
	return newTLSConn(secured, records, peer), protocol, true, nil
}

// reportRejection passes a handshake error to onRejected, unless the connection was merely lost or ctx is done.
func (d *tlsDialer) reportRejection(ctx context.Context, address string, err error) {
	for _, lost := range []error{
		io.EOF, io.ErrUnexpectedEOF, net.ErrClosed, os.ErrDeadlineExceeded, context.Canceled, context.DeadlineExceeded,
		syscall.ECONNRESET, syscall.EPIPE, io.ErrClosedPipe,
	} {
		if errors.Is(err, lost) {
			return
		}
	}

	if ctx.Err() == nil {
		d.onRejected(address, err)
	}
}

// clientCredentials are the gRPC credentials of the connection to one peer.
type clientCredentials struct {
	*tlsDialer
	address  string
	activity *readActivity
}

// ClientHandshake implements credentials.TransportCredentials.
func (c clientCredentials) ClientHandshake(
	ctx context.Context, _ string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, err := c.client(ctx, raw, c.address, ProtocolGRPC, c.activity)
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

// OverrideServerName implements credentials.TransportCredentials. It does nothing, because node certificates contain no
// host names.
func (clientCredentials) OverrideServerName(string) error { return nil }

// tlsInfo tells gRPC that a connection is encrypted.
type tlsInfo struct{}

// AuthType implements credentials.AuthInfo.
func (tlsInfo) AuthType() string { return "tls" }

// GetCommonAuthInfo returns the security level for gRPC.
func (tlsInfo) GetCommonAuthInfo() credentials.CommonAuthInfo {
	return credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}
}
