package peers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/timing"
)

// serverCredentials authenticates incoming connections, rejecting non-members and diverting lanes and Raft streams away
// from the gRPC server.
type serverCredentials struct {
	credentials.TransportCredentials
	n *Network
}

// Clone implements credentials.TransportCredentials.
func (s serverCredentials) Clone() credentials.TransportCredentials {
	return serverCredentials{s.TransportCredentials.Clone(), s.n}
}

// ServerHandshake performs the TLS handshake and routes the connection by its ALPN protocol. It returns gRPC
// connections to the caller. It hands lanes and Raft streams to their own handlers and returns ErrConnDispatched. It
// rejects all other protocols.
func (s serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	ctx, cancel := context.WithTimeout(backgroundContext{}, timing.IdleTimeout)
	defer cancel()

	c, protocol, sentBytes, err := s.n.dialer.server(ctx, unwrap(raw), &readActivity{total: &s.n.received})
	switch {
	case err != nil && !sentBytes && errors.Is(err, io.EOF):
		return nil, nil, io.EOF // don't log clients that only check whether the port is open
	case err == nil && protocol == ProtocolGRPC:
		return c, connInfo{AuthInfo: tlsInfo{}, open: c.open, peer: c.peer, use: s.n.idle.watch(c.open, raw)}, nil
	case err == nil && (protocol == ProtocolLane || protocol == ProtocolUnencryptedLane):
		if err = handOver(raw, c, func(net.Conn) { s.n.serveLane(c, protocol) }); err == nil {
			return nil, nil, credentials.ErrConnDispatched
		}
	case err == nil && protocol == ProtocolStream && !c.peer.Server:
		err = errStreamWithAgent
	case err == nil && protocol == ProtocolStream && s.n.opts.Streams != nil:
		if err = handOver(raw, c, s.n.opts.Streams); err == nil {
			return nil, nil, credentials.ErrConnDispatched
		}
	case err == nil:
		err = fmt.Errorf("protocol %.24q is not supported", protocol)
	}

	s.n.recordRejection(raw.RemoteAddr(), err)
	return nil, nil, err
}

// backgroundContext is equivalent to context.Background. It is used where there is no parent context, such as in gRPC
// server handshakes.
type backgroundContext struct{}

// Deadline implements context.Context.
func (backgroundContext) Deadline() (time.Time, bool) { return time.Time{}, false }

// Done implements context.Context.
func (backgroundContext) Done() <-chan struct{} { return nil }

// Err implements context.Context.
func (backgroundContext) Err() error { return nil }

// Value implements context.Context.
func (backgroundContext) Value(any) any { return nil }

// connInfo describes a peer connection. gRPC passes it to each call on the connection as the call's AuthInfo.
type connInfo struct {
	credentials.AuthInfo
	open          context.Context //nolint:containedctx // it lives as long as the connection
	peer          peerid.Peer
	use           *connUse // nil for outgoing connections
	isUnencrypted bool     // a lane without TLS
}

// PeerID implements peerid.Identifier.
func (i connInfo) PeerID() string { return i.peer.ID }

// AfterDisconnect arranges to call f in its own goroutine after the client's connection closes. ctx must be the context
// of an incoming call; otherwise f is never called. The stop function behaves as in [context.AfterFunc].
func AfterDisconnect(ctx context.Context, f func()) (stop func() bool) {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(connInfo); ok {
			return context.AfterFunc(info.open, f)
		}
	}
	return func() bool { return true }
}
