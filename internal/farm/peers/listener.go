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

// An acceptedConn lets another owner take over a connection from gRPC. gRPC clears the deadline after every handshake,
// which would erase a deadline set by the new owner, so acceptedConn ignores SetDeadline after a handover. It needs no
// lock, because the handover and gRPC's call run in the same goroutine.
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

func unwrap(c net.Conn) net.Conn {
	if a, ok := c.(*acceptedConn); ok {
		return a.Conn
	}
	return c
}

var errNotAccepted = errors.New("the gRPC connection was not accepted by a peers.Listener")

// handOver takes c away from gRPC and passes it to the callback, after clearing the handshake deadline. raw is the
// acceptedConn that underlies c. handOver fails if raw is closed or did not come from a Listener.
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
