package peers

import (
	"errors"
	"net"
	"time"
)

// Listener wraps the peer listener for gRPC's Serve, so that connections can be handed to Options.Streams.
func Listener(l net.Listener) net.Listener { return listener{l} }

type listener struct{ net.Listener }

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &acceptedConn{Conn: c}, nil
}

// An acceptedConn wraps a new connection for gRPC. gRPC clears its handshake deadline even after the connection has
// been handed over, so the wrapper protects the new owner's deadlines. Both steps run in the same goroutine.
type acceptedConn struct {
	net.Conn
	handedOver bool
}

// SetDeadline implements net.Conn. It does nothing once the connection has been handed over.
func (a *acceptedConn) SetDeadline(t time.Time) error {
	if a.handedOver {
		return nil
	}
	return a.Conn.SetDeadline(t)
}

// unwrap returns the connection underlying an acceptedConn.
func unwrap(c net.Conn) net.Conn {
	if a, ok := c.(*acceptedConn); ok {
		return a.Conn
	}
	return c
}

var errNotAccepted = errors.New("the gRPC connection was not accepted by a peers.Listener")

// handOver clears the handshake deadline and transfers ownership of c by calling to. raw is the underlying
// acceptedConn. It returns an error instead if raw is closed or did not come from a Listener.
func handOver(raw, c net.Conn, to func(net.Conn)) error {
	a, ok := raw.(*acceptedConn)
	if !ok {
		return errNotAccepted
	}
	if err := a.Conn.SetDeadline(time.Time{}); err != nil {
		return err
	}
	a.handedOver = true
	to(c)
	return nil
}
