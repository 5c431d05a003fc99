package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/admin/dashboard"
	"github.com/pullonce/pullonce/internal/admin/monitor"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

// An adminBackend implements adminserver.Backend by delegating to the node's components.
type adminBackend struct{ n *Node }

func (n *Node) attachAdmin(ctx context.Context) error {
	n.openHosts()
	n.openMonitor()
	n.registry.http.Handler = n.withDeployAPI(n.registry.http.Handler)
	if err := n.openAdmin(ctx); err != nil {
		return err
	}
	return n.openMetricsServer(ctx)
}

// portRetryInterval is the interval between attempts to listen on an address that is in use.
const portRetryInterval = 2 * time.Second

// An adminServer serves the admin API or the metrics on one address.
type adminServer struct {
	server   *http.Server
	listener net.Listener // nil if the address was in use during Open
	address  string
	alarm    string      // message reported while the address is in use
	waiting  atomic.Bool // the address is still in use
}

// serve blocks until the server is shut down. If there is no listener, it first waits until the address is free or ctx
// is done.
func (a *adminServer) serve(ctx context.Context, cfg Config) error {
	l := a.listener
	for l == nil {
		if sleep.For(ctx, portRetryInterval) != nil {
			return nil
		}
		l, _ = cfg.listenTCP(ctx, a.address) // retry on any error
	}
	a.waiting.Store(false)
	return ignoreClosed(a.server.Serve(l))
}

// listenAdmin opens listeners for server on the configured address. key (the configuration key) and service are used
// only in messages.
//
// If the address is in use, listenAdmin raises an alarm instead of failing, because any local user could occupy the
// port and pulls do not depend on it.
func (n *Node) listenAdmin(ctx context.Context, server *http.Server, key, configured, service string) error {
	for _, address := range hostnet.WithLocalhost(configured) {
		l, err := n.cfg.listenTCP(ctx, address)
		if isMissingLoopback(address, []string{configured}, err) {
			continue
		}

		a := &adminServer{server: server, listener: l, address: address}
		if errors.Is(err, syscall.EADDRINUSE) {
			a.alarm = fmt.Sprintf("another program is using %s, so the node cannot serve %s on that address: "+
				"stop that program, or change %s",
				address, service, key)
			a.waiting.Store(true)
			n.log.Warn("address is in use by another program", slog.String("address", address),
				slog.String("change", key))
		} else if err != nil {
			return addressError(key, address, err)
		}
		n.admin = append(n.admin, a)
	}

	return nil
}

func (n *Node) portAlarms() (alarms []string) {
	for _, a := range n.admin {
		if a.waiting.Load() {
			alarms = append(alarms, a.alarm)
		}
	}
	return alarms
}

// openAdmin opens the admin API's listeners and creates their servers. Profiles are served only on the Unix socket,
// where file permissions control access.
func (n *Node) openAdmin(ctx context.Context) error {
	cfg := adminserver.Default()
	cfg.Version = n.cfg.Version
	cfg.Socket = n.cfg.AdminSocket
	token, err := n.adminToken()
	if err != nil {
		return err
	}
	cfg.Token = token
	cfg.Name = n.cfg.Name
	cfg.Events = adminBackend{n}
	cfg.Audit = n.audit

	pages := dashboard.New(dashboard.Deps{Farm: adminBackend{n}, Images: n.operator, IsPublic: n.isPublicImage})
	cfg.OnChange = pages.Refresh
	newServer := func(cfg adminserver.Config) *http.Server {
		metrics := promhttp.HandlerFor(n.metrics, promhttp.HandlerOpts{})
		api := adminserver.New(cfg, adminBackend{n}, metrics, n.log)
		pages.Mount(api)

		server := adminserver.NewServer(api, n.log)
		server.RegisterOnShutdown(pages.Close)
		server.RegisterOnShutdown(n.rollout.StopPolls)
		return server
	}

	if n.cfg.AdminListen != "" {
		if a, err := netip.ParseAddrPort(n.cfg.AdminListen); err == nil && !a.Addr().Unmap().IsLoopback() {
			n.log.Warn("admin API is reachable from other hosts, so anyone on those hosts can list the "+
				"content stored in the farm",
				slog.String("address", n.cfg.AdminListen), slog.String("change", "admin.listen"))
		}

		overTCP := cfg
		overTCP.Listen = []string{n.cfg.AdminListen}
		const service = "health checks, metrics and the dashboard"
		if err := n.listenAdmin(ctx, newServer(overTCP), "admin.listen", n.cfg.AdminListen, service); err != nil {
			return err
		}
	}

	if n.cfg.AdminSocket != "" {
		l, err := listenUnix(ctx, n.cfg.Network, n.cfg.AdminSocket)
		if err != nil {
			return err
		}

		cfg.UnixSocket = true
		cfg.Profiles = true
		n.admin = append(n.admin, &adminServer{server: newServer(cfg), listener: l})
	}

	return nil
}

// adminToken returns the token required for write requests over HTTP. If it returns "", only the unix socket accepts
// writes.
func (n *Node) adminToken() (string, error) {
	if n.cfg.AdminTokenFile == "" {
		return "", nil
	}
	raw, err := textfile.Read(n.cfg.AdminTokenFile)
	if err != nil {
		return "", fmt.Errorf("read admin.token_file: %w", err)
	}
	return strings.TrimSpace(string(raw)), nil
}

// openMetricsServer listens on metrics.listen, if set. The server limits request duration and concurrency because
// untrusted clients can reach it.
func (n *Node) openMetricsServer(ctx context.Context) error {
	if n.cfg.MetricsListen == "" {
		return nil
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(n.metrics, promhttp.HandlerOpts{MaxRequestsInFlight: 4}))
	server := adminserver.NewServer(mux, n.log)
	server.ReadTimeout = 30 * time.Second
	server.WriteTimeout = 30 * time.Second
	return n.listenAdmin(ctx, server, "metrics.listen", n.cfg.MetricsListen, "metrics")
}

func (n *Node) openMonitor() {
	n.audit = &adminserver.AuditLog{Path: filepath.Join(n.cfg.DataDir, auditFile), Guard: n.store.UnlessDiskHangs}
	n.monitor = monitor.New(filepath.Join(n.cfg.DataDir, savingsFile), monitor.Deps{
		DirGuard:  n.dirGuard,
		Status:    adminBackend{n}.baseStatus,
		Members:   n.gossip.Members,
		ClockSkew: n.clockSkew,
	}, n.log)
	n.metrics.MustRegister(n.monitor)
	n.tasks = append(n.tasks, n.monitor.Run)
}

// clockSkew returns how far the local clock is ahead of the catalog leader's.
func (n *Node) clockSkew(ctx context.Context) (time.Duration, error) {
	leader, ok := n.gossip.Member(n.catalog.Status().Leader)
	if !ok {
		return 0, catalog.ErrNoQuorum
	}
	if leader.ID == n.id {
		return 0, nil
	}
	offset, err := n.network.ClockOffset(ctx, leader)
	return -offset, err
}
