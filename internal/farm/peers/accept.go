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

// serverCredentials do the handshake of incoming connections. They refuse every connection that is
// not from a member, and pass connections for Options.Streams on, so that gRPC never uses them.
type serverCredentials struct {
	credentials.TransportCredentials
	n *Network
}

// Clone implements credentials.TransportCredentials.
func (s serverCredentials) Clone() credentials.TransportCredentials {
	return serverCredentials{s.TransportCredentials.Clone(), s.n}
}

// ServerHandshake does the TLS handshake of an incoming connection, and returns the connection if the peer has chosen
// gRPC (by ALPN). For a lane or a Raft stream, it returns ErrConnDispatched. It logs and counts all
// other connections as refused, except port checks.
func (s serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	ctx, cancel := context.WithTimeout(noContext{}, timing.Silence)
	defer cancel()
	c, protocol, sentBytes, err := s.n.dialer.server(ctx, unwrap(raw), &arrivals{total: &s.n.received})
	switch {
	case err != nil && !sentBytes && errors.Is(err, io.EOF):
		return nil, nil, io.EOF // a port check: it is not logged
	case err == nil && protocol == ProtocolCalls:
		return c, connInfo{AuthInfo: tlsInfo{}, open: c.open, peer: c.peer, use: s.n.idle.watch(c.open, raw)}, nil
	case err == nil && (protocol == ProtocolLane || protocol == ProtocolClearLane):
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
	s.n.refuse(raw.RemoteAddr(), err)
	return nil, nil, err
}

// noContext is a context that never ends. It stands in for the one that gRPC does not pass to server handshakes.
type noContext struct{}

// Deadline implements context.Context.
func (noContext) Deadline() (time.Time, bool) { return time.Time{}, false }

// Done implements context.Context.
func (noContext) Done() <-chan struct{} { return nil }

// Err implements context.Context.
func (noContext) Err() error { return nil }

// Value implements context.Context.
func (noContext) Value(any) any { return nil }

// connInfo describes a connection to the calls that use it. gRPC passes it to them as their AuthInfo.
type connInfo struct {
	credentials.AuthInfo
	open    context.Context //nolint:containedctx // it lives as long as the connection
	peer    peerid.Peer
	use     *connUse // only of an incoming connection
	isClear bool     // a lane without TLS
}

// PeerID implements peerid.Holder.
func (i connInfo) PeerID() string { return i.peer.ID }

// AfterDisconnect arranges to call f when the peer's connection closes. ctx is the context of a call that the peer has
// made over that connection. f runs in its own goroutine. stop cancels this; it returns false when f was started or
// stopped already. Without a connection in ctx, f is never called.
func AfterDisconnect(ctx context.Context, f func()) (stop func() bool) {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(connInfo); ok {
			return context.AfterFunc(info.open, f)
		}
	}
	return func() bool { return true }
}
