package main

import (
	"errors"
	"fmt"
	"net/netip"
	"os/user"
	"slices"
	"strconv"
	"syscall"

	"github.com/prometheus/procfs"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/node"
)

// tcpListen is the state of a listening socket in /proc/net/tcp.
const tcpListen = 10

// foreignSockets holds the local addresses that other programs are using.
type foreignSockets struct {
	listening, udp []netip.AddrPort
	// blocked lists the registry addresses that cannot be bound. Even another program's connection in TIME_WAIT can
	// block an address, because the registry does not set SO_REUSEADDR.
	blocked []netip.AddrPort
}

// readForeignSockets returns the sockets that belong to users other than p2pd. The result is empty if the p2pd user
// does not exist. It reads /proc instead of trying to listen on each port, because listening would also fail on ports
// that the node itself uses or has reserved.
func readForeignSockets(cfg node.Config) (found foreignSockets) {
	service, err := user.Lookup("p2pd")
	if err != nil {
		return found
	}

	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return found
	}

	// Treat unreadable tables as empty. For example, a host without IPv6 has no IPv6 tables.
	tcp4, _ := proc.NetTCP()  //nolint:staticcheck // netlink would be faster, but this runs once
	tcp6, _ := proc.NetTCP6() //nolint:staticcheck // as above
	udp4, _ := proc.NetUDP()
	udp6, _ := proc.NetUDP6()

	add := func(list *[]netip.AddrPort, ip []byte, port, owner uint64) {
		if a, ok := netip.AddrFromSlice(ip); ok && strconv.FormatUint(owner, 10) != service.Uid {
			*list = append(*list, netip.AddrPortFrom(a.Unmap(), uint16(port)))
		}
	}

	for _, s := range slices.Concat(tcp4, tcp6) {
		if s.St == tcpListen {
			add(&found.listening, s.LocalAddr, s.LocalPort, s.UID)
		}
	}
	for _, s := range slices.Concat(udp4, udp6) {
		add(&found.udp, s.LocalAddr, s.LocalPort, s.UID)
	}

	if engineconfig.HasNeverReserved() {
		found.blocked = unreservable(hostnet.WithLocalhost(cfg.Registry.Listen...))
	}
	return found
}

// unreservable returns the addresses that cannot be reserved because they are already in use.
func unreservable(addresses []string) (found []netip.AddrPort) {
	for _, address := range addresses {
		a := netip.MustParseAddrPort(address)
		socket, err := bindReserved(a)
		if err == nil {
			_ = syscall.Close(socket)
		} else if errors.Is(err, syscall.EADDRINUSE) {
			found = append(found, a)
		}
	}
	return found
}

// conflicts returns a problem for each port in cfg that another program is using.
func (s foreignSockets) conflicts(cfg node.Config) (problems []config.Problem) {
	registry := hostnet.WithLocalhost(cfg.Registry.Listen...)
	for _, c := range []struct {
		key        string
		addresses  []string
		taken      []netip.AddrPort
		isOptional bool
	}{
		{"registry.listen", registry, s.listening, false},
		{"registry.container_port", []string{fmt.Sprint("[::]:", cfg.Registry.ContainerPort)}, s.listening, false},
		{"gossip.listen", []string{cfg.Gossip.Listen}, slices.Concat(s.listening, s.udp), false},
		{"peer.listen", []string{cfg.PeerListen}, s.listening, false},
		{"admin.listen", hostnet.WithLocalhost(cfg.AdminListen), s.listening, true},
		{"metrics.listen", hostnet.WithLocalhost(cfg.MetricsListen), s.listening, true},
	} {
		if port := takenPort(c.addresses, c.taken); port != 0 {
			text := fmt.Sprintf("another program is using port %d: stop it, or choose another port with %s",
				port, c.key)
			problems = append(problems, config.Problem{Source: "ports", Text: text, IsWarning: c.isOptional})
		}
	}

	if port := takenPort(registry, s.blocked); port != 0 && takenPort(registry, s.listening) == 0 {
		text := fmt.Sprintf("port %d is still held by another program: wait a minute if it has just stopped, "+
			"or choose another port with registry.listen", port)
		problems = append(problems, config.Problem{Source: "ports", Text: text})
	}
	return problems
}

// takenPort returns the first port in addresses that is already taken, or 0 if all are free.
func takenPort(addresses []string, taken []netip.AddrPort) uint16 {
	for _, address := range addresses {
		wanted, _ := netip.ParseAddrPort(address) // an empty address yields port 0
		for _, other := range taken {
			if hostnet.Covers(wanted, other) || hostnet.Covers(other, wanted) {
				return wanted.Port()
			}
		}
	}
	return 0
}
