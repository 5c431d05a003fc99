package hub

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// placeholder reserves a closed port: it is bound to the port without listening, so connections are refused and no
// other program gets the port.
type placeholder struct{ fd int }

// reservePort reserves the port of addr, which has just been closed. It returns nil when that is not possible; the
// port may then go to another program.
func reservePort(addr net.Addr) *placeholder {
	tcp, ok := addr.(*net.TCPAddr)
	if !ok || tcp.IP.To4() == nil {
		return nil
	}
	syscall.ForkLock.RLock() // no child process may inherit the socket, and macOS has no SOCK_CLOEXEC
	defer syscall.ForkLock.RUnlock()
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	if err != nil {
		return nil
	}
	unix.CloseOnExec(fd)
	// Set SO_REUSEADDR to bind despite lingering connections, then clear it so that no other program can bind.
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1)
	if err := unix.Bind(fd, &unix.SockaddrInet4{Port: tcp.Port, Addr: [4]byte(tcp.IP.To4())}); err != nil {
		_ = unix.Close(fd)
		return nil
	}
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 0)
	return &placeholder{fd}
}

// release frees the port. It is idempotent and accepts a nil receiver.
func (p *placeholder) release() {
	if p != nil && p.fd >= 0 {
		_ = unix.Close(p.fd)
		p.fd = -1
	}
}
