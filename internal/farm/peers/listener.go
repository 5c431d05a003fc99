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

// An acceptedConn is an incoming connection that other code can take over from gRPC. After the handover, it ignores
// SetDeadline, because gRPC would otherwise clear the new owner's deadline when the handshake returns. It needs no
// lock, because the handover and SetDeadline run in the same goroutine.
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

// handOver takes c away from gRPC, clears its handshake deadline and calls to(c). raw is the connection underlying c,
// and must have been accepted by a Listener.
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
