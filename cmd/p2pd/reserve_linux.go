package main

import (
	"errors"
	"net/netip"

	"golang.org/x/sys/unix"
)

// bindReserved returns a TCP socket that is bound to the given address but is not listening. While it is open, only the
// same user can listen on that address (or on the wildcard address with the same port), and only by setting
// SO_REUSEPORT.
//
// Never set SO_REUSEADDR on the socket, even temporarily. Linux records the option for the port at bind time, and then
// lets any user listen on the port by setting both SO_REUSEADDR and SO_REUSEPORT.
func bindReserved(a netip.AddrPort) (socket int, err error) {
	family := unix.AF_INET6
	var address unix.Sockaddr = &unix.SockaddrInet6{Addr: a.Addr().As16(), Port: int(a.Port())}
	if ip := a.Addr().Unmap(); ip.Is4() {
		family = unix.AF_INET
		address = &unix.SockaddrInet4{Addr: ip.As4(), Port: int(a.Port())}
	}

	socket, err = unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}

	err = errors.Join(
		unix.SetsockoptInt(socket, unix.SOL_IP, unix.IP_FREEBIND, 1), // at boot, the host may not have the address yet
		unix.SetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
		unix.Bind(socket, address),
	)
	if err != nil {
		_ = unix.Close(socket)
		return 0, err
	}

	return socket, nil
}
