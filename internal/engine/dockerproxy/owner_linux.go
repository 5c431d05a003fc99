package dockerproxy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"
)

// socketID, diagRequest and diagResponse are the messages of sock_diag(7), for IPv4.
type socketID struct {
	LocalPort, RemotePort [2]byte // big-endian
	Local                 [4]byte
	_                     [12]byte
	Remote                [4]byte
	_                     [12]byte
	Interface             uint32
	Cookie                uint64
}

type diagRequest struct {
	Header                          unix.NlMsghdr
	Family, Protocol, Extensions, _ uint8
	States                          uint32
	ID                              socketID
}

type diagResponse struct {
	Header              unix.NlMsghdr
	Family, State, _, _ uint8
	ID                  socketID
	_                   [3]uint32
	User, Inode         uint32
}

// socketOwner returns the ID of the user who owns the established TCP socket with the given IPv4 endpoints. It requires
// no privileges.
func socketOwner(local, remote netip.AddrPort) (user uint32, err error) {
	if !local.Addr().Is4() || !remote.Addr().Is4() {
		return 0, errors.New("not an IPv4 connection")
	}

	request := diagRequest{Family: unix.AF_INET, Protocol: unix.IPPROTO_TCP, States: 1 << unix.BPF_TCP_ESTABLISHED}
	request.Header = unix.NlMsghdr{
		Len:   uint32(binary.Size(request)),
		Type:  unix.SOCK_DIAG_BY_FAMILY,
		Flags: unix.NLM_F_REQUEST,
	}
	const anyCookie = ^uint64(0)
	request.ID = socketID{Local: local.Addr().As4(), Remote: remote.Addr().As4(), Cookie: anyCookie}
	binary.BigEndian.PutUint16(request.ID.LocalPort[:], local.Port())
	binary.BigEndian.PutUint16(request.ID.RemotePort[:], remote.Port())

	response, err := queryKernel(request)
	if err != nil {
		return 0, fmt.Errorf("cannot look up the client's socket: %w", err)
	}

	// The reported owner is reliable only while the socket is connected. After the client closes its socket, the kernel
	// reports root as the owner, or may return a listening socket on the same port.
	if response.State != unix.BPF_TCP_ESTABLISHED || response.Inode == 0 {
		return 0, errors.New("the client has closed its socket")
	}

	return response.User, nil
}

func queryKernel(request diagRequest) (response diagResponse, err error) {
	socket, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return response, err
	}
	defer func() { _ = unix.Close(socket) }()

	message, _ := binary.Append(nil, binary.NativeEndian, request) // cannot fail for a fixed-size value
	if _, err := unix.Write(socket, message); err != nil {
		return response, err
	}

	message = make([]byte, 4096)
	if _, err := unix.Read(socket, message); err != nil { // does not block: the kernel replies during the write
		return response, err
	}
	if _, err := binary.Decode(message, binary.NativeEndian, &response); err != nil {
		return response, err
	}

	if response.Header.Type != unix.SOCK_DIAG_BY_FAMILY {
		return response, unix.Errno(-int32(binary.NativeEndian.Uint32(message[unix.SizeofNlMsghdr:])))
	}
	return response, nil
}
