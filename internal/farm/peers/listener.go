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

// An acceptedConn is a new connection as gRPC sees it. gRPC sets a deadline for the handshake and removes it
// afterwards, even if the connection has been handed over meanwhile. The deadlines of the new owner must then stay. All
// this happens in one goroutine.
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

// unwrap returns the network connection below an acceptedConn.
func unwrap(c net.Conn) net.Conn {
	if a, ok := c.(*acceptedConn); ok {
		return a.Conn
	}
	return c
}

var errNotAccepted = errors.New("the gRPC connection was not accepted by a peers.Listener")

// handOver removes the handshake deadline and passes c to a new owner, which closes it. raw is the
// acceptedConn below c. It fails, without a call of to, when the server does not serve a Listener
// or the connection is closed.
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
