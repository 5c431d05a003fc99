package connlimit

import (
	"crypto/tls"
	"math"
	"net"
	"net/http"
	"sync"
)

// ForHTTP returns an http.Server.ConnState hook that limits the number of connections. Unlike a wrapper around each
// connection, a hook does not disable sendfile. groupsOf returns the groups that a new connection belongs to, from most
// to least specific.
//
// Only idle connections are evicted. A connection counts as idle during its TLS handshake and until all headers of its
// next request have arrived.
func ForHTTP(groupsOf func(net.Conn) []Group) func(net.Conn, http.ConnState) {
	l := &Limiter{Protection: math.MaxInt64}
	var slots sync.Map // map[net.Conn]*Slot

	return func(conn net.Conn, state http.ConnState) {
		if state == http.StateNew {
			if s := l.Admit(groupsOf(conn), func() { closeImmediately(conn) }); s != nil {
				slots.Store(conn, s)
			} else {
				closeImmediately(conn)
			}
			return
		}

		stored, isAdmitted := slots.Load(conn)
		if !isAdmitted {
			return
		}

		switch s := stored.(*Slot); state {
		case http.StateActive:
			s.SetBusy()
		case http.StateIdle:
			s.SetIdle()
		default: // closed or hijacked
			s.Release()
			slots.Delete(conn)
		}
	}
}

// closeImmediately closes conn without sending a TLS close_notify alert, which could block the server's accept loop.
func closeImmediately(conn net.Conn) {
	if secure, ok := conn.(*tls.Conn); ok {
		conn = secure.NetConn()
	}
	_ = conn.Close()
}
