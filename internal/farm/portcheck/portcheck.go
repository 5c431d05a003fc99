// Package portcheck recognises connections that only test whether a port is open, so that servers can avoid logging
// warnings for them. Its only function, [IsLocal], is safe for concurrent use.
package portcheck

import (
	"errors"
	"io"
	"net"
)

// IsLocal reports whether c is a port check from a program on this host, such as p2pctl doctor. err is the error from
// reading the first message on c.
func IsLocal(c net.Conn, err error) bool {
	from, ok := c.RemoteAddr().(*net.TCPAddr)
	if !ok || !errors.Is(err, io.EOF) {
		return false
	}
	if from.IP.IsLoopback() {
		return true
	}
	to, ok := c.LocalAddr().(*net.TCPAddr)
	return ok && from.IP.Equal(to.IP)
}
