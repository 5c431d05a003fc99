package hub

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// placeholder is a socket that is bound to a port but does not listen. Connections to the port are refused, and no
// other program can bind to it.
type placeholder struct{ fd int }

// reservePort reserves addr after its listener has been closed. It returns nil if the port cannot be reserved.
func reservePort(addr net.Addr) *placeholder {
	tcp, ok := addr.(*net.TCPAddr)
	if !ok || tcp.IP.To4() == nil {
		return nil
	}

	syscall.ForkLock.RLock() // macOS lacks SOCK_CLOEXEC, so block forks until CloseOnExec is set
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
