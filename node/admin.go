package node

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/dashboard"
	"github.com/pullonce/pullonce/internal/admin/monitor"
	"github.com/pullonce/pullonce/internal/admin/pulls/recorder"
	"github.com/pullonce/pullonce/internal/farm/catalog"
)

// An adminBackend implements adminapi.Backend: it passes the requests of operators to the node's parts, and converts their answers.
type adminBackend struct{ n *Node }

// An adminServer serves the admin API on one listener.
type adminServer struct {
	listener net.Listener
	server   *http.Server
}

// openAdmin opens the listeners of the admin API and creates a server for each. Only the unix socket serves profiles: the mode of
// its file says who may read them.
func (n *Node) openAdmin(ctx context.Context) error {
	cfg := adminapi.Default()
	cfg.Version, cfg.Socket = n.cfg.Version, n.cfg.AdminSocket
	token, err := n.adminToken()
	if err != nil {
		return err
	}
	cfg.Token = token
	cfg.Audit = n.audit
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
		l, err := n.cfg.listenTCP(ctx, n.cfg.AdminListen)
		if err != nil {
			return addressError("admin.listen", n.cfg.AdminListen, err)
		}
		if open := beyondLoopback(l); len(open) > 0 {
			n.log.Warn("admin API is reached from other hosts, which may read what the farm has",
				slog.Any("addresses", open), slog.String("change", "admin.listen"))
		}
		overTCP := cfg
		overTCP.Listen = []string{l.Addr().String()}
		add(l, overTCP)
	}
	if n.cfg.AdminSocket != "" {
		l, err := listenUnix(ctx, n.cfg.Network, n.cfg.AdminSocket)
		if err != nil {
			return err
		}
		cfg.UnixSocket, cfg.Profiles = true, true
		add(l, cfg)
	}
	return nil
}

// adminToken returns the token that changes of the farm over HTTP need; "" if only the unix socket may change it.
func (n *Node) adminToken() (string, error) {
	if n.cfg.AdminTokenFile == "" {
		return "", nil
	}
	raw, err := os.ReadFile(n.cfg.AdminTokenFile)
	if err != nil {
		return "", fmt.Errorf("read admin.token_file: %w", err)
	}
	return strings.TrimSpace(string(raw)), nil
}

// openMetricsServer opens the listener of metrics.listen, if that is set. Strangers can reach it, so it limits the duration and
// the number of their requests.
func (n *Node) openMetricsServer(ctx context.Context) error {
	if n.cfg.MetricsListen == "" {
		return nil
	}
	l, err := n.cfg.listenTCP(ctx, n.cfg.MetricsListen)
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

// openMonitor creates the parts that record pulls, savings and the changes of operators.
func (n *Node) openMonitor() {
	n.audit = &adminapi.AuditLog{Path: filepath.Join(n.cfg.DataDir, auditFile), Guard: n.store.UnlessDiskHangs}
	n.pulls = recorder.New(n.engine.Origin, n.log)
	n.cfg.Registry.Pulls = n.pulls
	n.monitor = monitor.New(filepath.Join(n.cfg.DataDir, savingsFile), monitor.Parts{
		Status: adminBackend{n}.presentStatus, Members: n.gossip.Members, ClockSkew: n.clockSkew,
	}, n.log)
}

// clockSkew returns how far this host's clock is ahead of that of the catalog's leader.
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
