package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/dashboard"
)

// An AddressError says that the node cannot listen on an address, and which key of the configuration has the address.
type AddressError struct {
	Key, Address string
	Err          error
}

func (e *AddressError) Error() string {
	if errors.Is(e.Err, syscall.EADDRINUSE) {
		flag := strings.ReplaceAll(e.Key, ".", "-") // this holds for all keys of addresses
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

// Busy returns an *AddressError for each address of c that another program uses now, joined into one error. Open and Run would
// report only the first one. Busy must not be called while a node with this configuration is open.
func (c Config) Busy() error {
	var errs []error
	try := func(key, address string, listen func(address string) error) {
		if strings.HasSuffix(address, ":0") || address == "" {
			return
		}
		if err := listen(address); errors.Is(err, syscall.EADDRINUSE) {
			errs = append(errs, addressError(key, address, err))
		}
	}
	for _, address := range c.Registry.Listen {
		try("registry.listen", address, tryTCP)
	}
	try("peer.listen", c.PeerListen, tryTCP)
	try("gossip.listen", c.Gossip.Listen, tryBoth)
	try("admin.listen", c.AdminListen, tryTCP)
	try("metrics.listen", c.MetricsListen, tryTCP)
	return errors.Join(errs...)
}

// tryTCP listens on a TCP address for a moment. It fails when the address cannot be used.
func tryTCP(address string) error {
	l, err := net.Listen(network("tcp", address), address)
	if err != nil {
		return err
	}
	return l.Close()
}

// tryBoth listens on an address over UDP and TCP for a moment. It fails when the address cannot be used for one of them.
func tryBoth(address string) error {
	c, err := net.ListenPacket(network("udp", address), address)
	if err != nil {
		return err
	}
	return errors.Join(tryTCP(address), c.Close())
}

// network returns the network name to listen on an address with: protocol ("tcp" or "udp"), with a 4 or a 6 for the version of
// the address. Without it Go would listen on all IPv6 addresses, too, for 0.0.0.0. The address [::] means both versions.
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

// An adminServer serves the admin API on one listener.
type adminServer struct {
	listener net.Listener
	server   *http.Server
}

// openAdmin opens the listeners of the admin API and creates a server for each. Only the unix socket serves profiles: the mode of its
// file says who may read them. It fails with an *AddressError when an address is taken, and when the admin token cannot be read.
func (n *Node) openAdmin() error {
	cfg := adminapi.Default()
	cfg.Version, cfg.Socket = n.cfg.Version, n.cfg.AdminSocket
	var err error
	if cfg.Token, err = n.adminToken(); err != nil {
		return err
	}
	cfg.Audit = &adminapi.AuditLog{Path: filepath.Join(n.cfg.DataDir, "audit.log")}
	pages := dashboard.New(dashboard.Parts{Farm: adminBackend{n}, Images: n.operator, IsPublic: n.isPublicImage})
	add := func(l net.Listener, cfg adminapi.Config) {
		metrics := promhttp.HandlerFor(n.metrics, promhttp.HandlerOpts{})
		api := adminapi.New(cfg, adminBackend{n}, metrics, n.log)
		pages.Mount(api)
		server := adminapi.NewServer(api, n.log)
		server.RegisterOnShutdown(pages.Close)
		n.admin = append(n.admin, adminServer{l, server})
	}
	if n.cfg.AdminListen != "" {
		l, err := net.Listen(network("tcp", n.cfg.AdminListen), n.cfg.AdminListen)
		if err != nil {
			return addressError("admin.listen", n.cfg.AdminListen, err)
		}
		if open := beyondLoopback(l); len(open) > 0 {
			n.log.Warn("admin API is reached from other hosts, which may read what the farm has",
				slog.Any("addresses", open), slog.String("change", "admin.listen"))
		}
		http := cfg
		http.Listen = []string{l.Addr().String()}
		add(l, http)
	}
	if n.cfg.AdminSocket != "" {
		l, err := listenUnix(n.cfg.AdminSocket)
		if err != nil {
			return err
		}
		cfg.UnixSocket, cfg.Profiles = true, true
		add(l, cfg)
	}
	return nil
}

// openMetrics opens the listener of metrics.listen, if that is set. Strangers can reach it, so it limits their time and number. It
// fails with an *AddressError when the address is taken.
func (n *Node) openMetrics(context.Context) error {
	if n.cfg.MetricsListen == "" {
		return nil
	}
	l, err := net.Listen(network("tcp", n.cfg.MetricsListen), n.cfg.MetricsListen)
	if err != nil {
		return addressError("metrics.listen", n.cfg.MetricsListen, err)
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(n.metrics, promhttp.HandlerOpts{MaxRequestsInFlight: 4}))
	server := adminapi.NewServer(mux, n.log)
	server.ReadTimeout, server.WriteTimeout = 30*time.Second, 30*time.Second
	n.admin = append(n.admin, adminServer{l, server})
	return nil
}

// listenUnix listens on the unix socket of the admin API. It creates the directory, and replaces the socket of a process that has
// ended. It fails when another node still listens on the socket.
func listenUnix(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("make directory of admin.socket: %w", err)
	}
	// This node has locked its data directory, so a socket that answers belongs to a node with another directory.
	if c, err := net.DialTimeout("unix", path, time.Second); err == nil { //nolint:noctx // it asks the kernel alone
		_ = c.Close()
		return nil, fmt.Errorf("socket %s is in use by another node; change admin.socket", path)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("remove old admin socket: %w", err)
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, addressError("admin.socket", path, err)
	}
	if err := os.Chmod(path, 0o660); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// advertised returns the address that is told to other nodes. Port 0 is replaced by the port of the listener. It fails when
// address is not host:port.
func advertised(address string, l net.Listener) (string, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return "", fmt.Errorf("peer.advertise %q: %w", address, err)
	}
	if port != "0" {
		return address, nil
	}
	_, port, err = net.SplitHostPort(l.Addr().String())
	return net.JoinHostPort(host, port), err
}
