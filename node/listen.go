package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// An AddressError says that the node cannot listen on an address, and which key of the configuration has the address.
type AddressError struct {
	Key, Address string
	Err          error
}

func (e *AddressError) Error() string {
	if errors.Is(e.Err, syscall.EADDRINUSE) {
		flag := strings.NewReplacer(".", "-", "_", "-").Replace(e.Key) // this holds for all keys of addresses
		return fmt.Sprintf("address %s is in use by another program; change %s (--%s)", e.Address, e.Key, flag)
	}
	return fmt.Sprintf("listen on %s (%s): %v", e.Address, e.Key, e.Err)
}

func (e *AddressError) Unwrap() error { return e.Err }

// addressError returns an *AddressError, or nil if err is nil.
func addressError(key, address string, err error) error {
	if err == nil {
		return nil
	}
	return &AddressError{key, address, err}
}

// Busy returns an *AddressError for each address that the node needs and another program uses now, joined into one
// error. Open and Run would report only the first one. Do not call it while a node with this configuration is open.
func (c Config) Busy(ctx context.Context) error {
	var errs []error
	try := func(key, address string, listen func(context.Context, string) (net.Listener, error)) {
		if strings.HasSuffix(address, ":0") || address == "" {
			return
		}
		l, err := listen(ctx, address)
		if err == nil {
			_ = l.Close()
		}
		if errors.Is(err, syscall.EADDRINUSE) {
			errs = append(errs, addressError(key, address, err))
		}
	}
	for _, address := range hostnet.WithLocalhost(c.Registry.Listen...) {
		try("registry.listen", address, c.listenRegistry)
	}
	try("peer.listen", c.PeerListen, c.listenTCP)
	try("gossip.listen", c.Gossip.Listen, c.listenTCPIfUDPIsFree)
	return errors.Join(errs...)
}

// isAbsent reports whether listening has failed because the host lacks an address that hostnet.WithLocalhost has added
// to the configured ones. Not every host has IPv6, and then no other user can listen on ::1 either.
func isAbsent(address string, configured []string, err error) bool {
	return err != nil && !errors.Is(err, syscall.EADDRINUSE) && !slices.Contains(configured, address)
}

// listenRegistry opens a listener for an address of the registry.
func (c Config) listenRegistry(ctx context.Context, address string) (net.Listener, error) {
	if c.ListenRegistry != nil {
		return c.ListenRegistry(network("tcp", address), address)
	}
	return c.listenTCP(ctx, address)
}

func (c Config) listenTCP(ctx context.Context, address string) (net.Listener, error) {
	return c.Network.Listen(ctx, network("tcp", address), address, nil)
}

func (c Config) listenTCPIfUDPIsFree(ctx context.Context, address string) (net.Listener, error) {
	udp, err := c.Network.ListenPacket(ctx, network("udp", address), address)
	if err != nil {
		return nil, err
	}
	_ = udp.Close()
	return c.listenTCP(ctx, address)
}

// network returns the network name to listen on an address with: protocol ("tcp" or "udp"), with a 4 or a 6 for the
// version of the address. Without it Go would listen on all IPv6 addresses, too, for 0.0.0.0. The address [::] means
// both versions.
func network(protocol, address string) string {
	a, err := netip.ParseAddrPort(address)
	switch {
	case err != nil || a.Addr() == netip.IPv6Unspecified():
		return protocol
	case a.Addr().Unmap().Is4():
		return protocol + "4"
	}
	return protocol + "6"
}

// pullAddress returns the registry's address for the names of images. It says localhost only if the node holds that,
// because another user could listen there.
func pullAddress(listen []string) string {
	for _, address := range listen {
		if a, err := netip.ParseAddrPort(address); err == nil && hostnet.IsLocalhost(a.Addr()) {
			return fmt.Sprint("localhost:", a.Port())
		}
	}
	return listen[0]
}

// beyondLoopback returns the addresses of the listeners that other hosts can reach.
func beyondLoopback(listeners ...net.Listener) []string {
	var open []string
	for _, l := range listeners {
		if a, err := netip.ParseAddrPort(l.Addr().String()); err == nil && !a.Addr().Unmap().IsLoopback() {
			open = append(open, a.String())
		}
	}
	return open
}

// listenUnix listens on the unix socket of the admin API. It creates the directory, and replaces the socket of a
// process that has ended, but not that of a running node.
func listenUnix(ctx context.Context, host hostnet.Network, path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("create directory for admin.socket: %w", err)
	}
	// This node has locked its data directory, so a socket that accepts connections belongs to a node with another
	// directory. A cancelled probe would look like a dead socket.
	probe, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	if c, err := host.Dial(probe, "unix", path, nil); err == nil {
		_ = c.Close()
		return nil, fmt.Errorf("socket %s is in use by another node; change admin.socket", path)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("remove old admin socket: %w", err)
	}
	l, err := host.Listen(ctx, "unix", path, nil)
	if err != nil {
		return nil, addressError("admin.socket", path, err)
	}
	if err := os.Chmod(path, 0o660); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}
