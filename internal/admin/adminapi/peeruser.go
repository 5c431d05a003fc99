package adminapi

import (
	"errors"
	"net"
)

// PeerUser returns the ID of the user at the other end of a unix socket.
func PeerUser(conn net.Conn) (uid int, err error) {
	socket, ok := conn.(*net.UnixConn)
	if !ok {
		return 0, errors.New("not a unix socket")
	}

	raw, err := socket.SyscallConn()
	if err != nil {
		return 0, err
	}

	closed := raw.Control(func(fd uintptr) { uid, err = peerUserOf(int(fd)) })
	return uid, errors.Join(closed, err)
}
