package main

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/config"
)

// newReserve returns the hidden command "p2pd reserve", which p2pd-ports.service runs.
func newReserve() *cobra.Command {
	return &cobra.Command{
		Use:    "reserve",
		Short:  "Reserve the registry's ports so that other users cannot listen on them",
		Args:   cobra.NoArgs,
		Hidden: true,
		RunE:   func(*cobra.Command, []string) error { return reserve(os.Getenv("NOTIFY_SOCKET")) },
	}
}

// reserve prevents other users from impersonating the registry while p2pd is stopped. It binds a socket to each
// registry address and saves the sockets in systemd's file descriptor store. The sockets do not listen, so the kernel
// still refuses connections.
//
// On success, the new sockets replace those saved earlier. On error, the earlier sockets are kept, because engines may
// still use their addresses.
func reserve(systemd string) error {
	addresses, failure := config.RegistryAddresses(config.FromProcess())
	var sockets []int // closed when the process exits
	for _, address := range addresses {
		socket, err := bindReserved(netip.MustParseAddrPort(address))
		if err == nil {
			sockets = append(sockets, socket)
		} else if !errors.Is(err, syscall.EAFNOSUPPORT) { // if IPv6 is disabled, there is no need to reserve ::1
			failure = errors.Join(failure, fmt.Errorf("reserve %s: %w", address, err))
		}
	}

	if failure == nil {
		failure = notify(systemd, "FDSTOREREMOVE=1\nFDNAME=reserved")
	}

	// Without FDPOLL=0, systemd would treat a non-listening socket as hung up and drop it.
	return errors.Join(failure, notify(systemd, "FDSTORE=1\nFDNAME=reserved\nFDPOLL=0", sockets...))
}
