package hostnet

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"syscall"

	"golang.org/x/sys/unix"
)

// containerInterface matches the host-side interface names used by container engines and CNI plugins. The interface
// type is not a reliable indicator, because a LAN can be on a bridge and a host's uplink can be a veth.
var containerInterface = regexp.MustCompile(`^(` +
	`docker0|docker_gwbridge|br-[0-9a-f]{12}|nerdctl0|(cni-)?podman[0-9]+|` + // container engine bridges
	`cni0|cbr0|kube-bridge|` + // pod bridges
	`(veth|cali|eni|gke|azv|lxc)[0-9a-f]{8,12}` + // per-pod veth devices
	`)$`)

// CheckOnHost implements Network. It checks the route that replies would take, so spoofing the source address does not
// help an attacker (ADR 40).
func (OS) CheckOnHost(client, local netip.Addr) error {
	if client.Zone() != "" {
		return errors.New("the client address is link-local") // the route is ambiguous for link-local addresses
	}

	r, err := lookUpRoute(local.Unmap(), client.Unmap())
	switch {
	case err != nil:
		return fmt.Errorf("look up the route to the client: %w", err)
	case r.isLocal:
		return nil
	case r.hasGateway:
		return fmt.Errorf("the client is not on this host: it is reached through a router on interface %s", r.device)
	case !containerInterface.MatchString(r.device):
		return fmt.Errorf("%s is not a known container interface", r.device)
	}
	return nil
}

type route struct {
	isLocal    bool // the address belongs to this host
	hasGateway bool
	device     string
}

// lookUpRoute returns the kernel's route between two addresses, like "ip route get TO from FROM". It needs no
// privileges.
func lookUpRoute(from, to netip.Addr) (route, error) {
	socket, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE)
	if err != nil {
		return route{}, err
	}
	defer func() { _ = unix.Close(socket) }()

	if _, err := unix.Write(socket, routeRequest(from, to)); err != nil {
		return route{}, err
	}

	response := make([]byte, 4096)
	n, err := unix.Read(socket, response) // never blocks: the response is already queued
	if err != nil {
		return route{}, err
	}

	messages, err := syscall.ParseNetlinkMessage(response[:n])
	if err != nil {
		return route{}, err
	}
	if len(messages) != 1 || messages[0].Header.Type != unix.RTM_NEWROUTE {
		return route{}, unix.ENETUNREACH
	}

	attributes, err := syscall.ParseNetlinkRouteAttr(&messages[0])
	if err != nil {
		return route{}, err
	}

	const typeOffset = 7 // offset of Type in unix.RtMsg
	r := route{isLocal: messages[0].Data[typeOffset] == unix.RTN_LOCAL}
	for _, a := range attributes {
		switch a.Attr.Type {
		case unix.RTA_GATEWAY, unix.RTA_VIA:
			r.hasGateway = true
		case unix.RTA_OIF:
			r.device, err = interfaceName(socket, binary.NativeEndian.Uint32(a.Value))
		}
	}

	return r, err
}

func routeRequest(from, to netip.Addr) []byte {
	family := uint8(unix.AF_INET6)
	if to.Is4() {
		family = unix.AF_INET
	}

	var message []byte
	add := func(part any) { message, _ = binary.Append(message, binary.NativeEndian, part) } // cannot fail

	add(unix.NlMsghdr{Type: unix.RTM_GETROUTE, Flags: unix.NLM_F_REQUEST})
	add(unix.RtMsg{Family: family, Src_len: uint8(from.BitLen()), Dst_len: uint8(to.BitLen())})
	for kind, address := range map[uint16][]byte{unix.RTA_SRC: from.AsSlice(), unix.RTA_DST: to.AsSlice()} {
		add(unix.RtAttr{Type: kind, Len: uint16(unix.SizeofRtAttr + len(address))})
		add(address)
	}

	binary.NativeEndian.PutUint32(message, uint32(len(message)))
	return message
}

// interfaceName returns the name of the interface with the given index. It avoids net.InterfaceByIndex, which lists all
// interfaces and is slow on a host with many containers.
func interfaceName(socket int, index uint32) (string, error) {
	var request unix.Ifreq
	request.SetUint32(index)
	err := unix.IoctlIfreq(socket, unix.SIOCGIFNAME, &request)
	return request.Name(), err
}
