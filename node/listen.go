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

// An AddressError records a failure to listen on an address. Key is the configuration key that specifies the address.
type AddressError struct {
	Key, Address string
	Err          error
}

func (e *AddressError) Error() string {
	if errors.Is(e.Err, syscall.EADDRINUSE) {
		flag := strings.NewReplacer(".", "-", "_", "-").Replace(e.Key) // flags are named after configuration keys
		return fmt.Sprintf("address %s is in use by another program; change %s (--%s)", e.Address, e.Key, flag)
	}
	return fmt.Sprintf("listen on %s (%s): %v", e.Address, e.Key, e.Err)
}

func (e *AddressError) Unwrap() error { return e.Err }

func addressError(key, address string, err error) error {
	if err == nil {
		return nil
	}
	return &AddressError{key, address, err}
}

// CheckPorts checks that the registry, peer and gossip addresses are free, and returns a joined error with an
// *AddressError for each address in use. In contrast, Open and Run report only the first conflict. Do not call
// CheckPorts while a node with this configuration is open.
func (c Config) CheckPorts(ctx context.Context) error {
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

// isMissingLoopback reports whether listening failed because the host lacks a loopback address that
// hostnet.WithLocalhost added, such as ::1 on a host without IPv6. The failure is harmless: the address is added only
// to keep other users from listening on it, and they cannot do so either.
func isMissingLoopback(address string, configured []string, err error) bool {
	return err != nil && !errors.Is(err, syscall.EADDRINUSE) && !slices.Contains(configured, address)
}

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

// network appends "4" or "6" to protocol ("tcp" or "udp") to match the address family. Without the suffix, Go would
// also listen on IPv6 for 0.0.0.0. The address [::] remains dual-stack.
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

// pullAddress returns the first registry address, for use in image references. It uses localhost only if the node
// listens there, because another user could otherwise bind the port and intercept pulls.
func pullAddress(listen []string) string {
	if a, err := netip.ParseAddrPort(listen[0]); err == nil && hostnet.IsLocalhost(a.Addr()) {
		return fmt.Sprint("localhost:", a.Port())
	}
	return listen[0]
}

// nonLoopbackAddresses returns the addresses of the listeners that other hosts can reach.
func nonLoopbackAddresses(listeners ...net.Listener) []string {
	var open []string
	for _, l := range listeners {
		if a, err := netip.ParseAddrPort(l.Addr().String()); err == nil && !a.Addr().Unmap().IsLoopback() {
			open = append(open, a.String())
		}
	}
	return open
}

// listenUnix listens on the admin API's Unix socket, creating its directory if necessary. It replaces a stale socket
// but fails if a running node is using it.
func listenUnix(ctx context.Context, host hostnet.Network, path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("create directory for admin.socket: %w", err)
	}

	// Check whether the socket is in use, because a node with a different data directory may have the same socket path.
	// Ignore ctx's cancellation, because a cancelled dial would make a live socket look stale.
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
