package connlimit

import (
	"crypto/tls"
	"math"
	"net"
	"net/http"
	"sync"
)

// ForHTTP returns a function for http.Server.ConnState, because a listener that wraps connections would lose sendfile.
// groupsOf returns the groups of a new connection, the narrowest first.
//
// A connection is idle until the whole header of a request has arrived, which includes its TLS handshake. It is never
// evicted during a request.
func ForHTTP(groupsOf func(net.Conn) []Group) func(net.Conn, http.ConnState) {
	l := &Limiter{Protection: math.MaxInt64}
	var slots sync.Map // *Slot by net.Conn
	return func(conn net.Conn, state http.ConnState) {
		if state == http.StateNew {
			if s := l.Admit(groupsOf(conn), func() { closeAtOnce(conn) }); s != nil {
				slots.Store(conn, s)
			} else {
				closeAtOnce(conn)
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

// closeAtOnce skips the closing alert of TLS, which could block the server's accept loop.
func closeAtOnce(conn net.Conn) {
	if secure, ok := conn.(*tls.Conn); ok {
		conn = secure.NetConn()
	}
	_ = conn.Close()
}
