package registryapi

import (
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// ContainerListener wraps the listener for Config.ContainerPort to reject connections from other machines.
func ContainerListener(cfg Config, l net.Listener, log *slog.Logger) net.Listener {
	logLimit := rate.NewLimiter(errorLogRate, errorLogBurst)
	return &containerListener{Listener: l, network: cfg.Network, log: log, logLimit: logLimit}
}

type containerListener struct {
	net.Listener
	network  hostnet.Network
	log      *slog.Logger
	logLimit *rate.Limiter
}

// Accept returns the next connection from this host or one of its containers.
func (l *containerListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		client := conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap()
		local := conn.LocalAddr().(*net.TCPAddr).AddrPort().Addr().Unmap()
		rejection := l.network.CheckOnHost(client, local)
		if rejection == nil {
			return conn, nil
		}

		_ = conn.Close()
		if l.logLimit.Allow() {
			l.log.Warn("connection rejected: client is not a container on this host",
				slog.String("client", client.String()), slog.Any("error", rejection))
		}
	}
}

// isFromContainer reports whether r arrived on Config.ContainerPort.
func (h *Handler) isFromContainer(r *http.Request) bool {
	local, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	return ok && h.cfg.ContainerPort != 0 && local.Port == h.cfg.ContainerPort
}

// allowsHost reports whether the Host header of r identifies this node.
func (h *Handler) allowsHost(r *http.Request) bool {
	if h.hosts.allow(r.Host) {
		return true
	}
	return h.isFromContainer(r) && isContainerHostAlias(r.Host)
}

// isContainerHostAlias reports whether host is an IP address or a name that containers use to reach their host, such as
// host.docker.internal. Neither is vulnerable to DNS rebinding.
func isContainerHostAlias(host string) bool {
	name := strings.ToLower(withoutPort(host))
	_, err := netip.ParseAddr(name)
	return err == nil || slices.Contains([]string{"host.docker.internal", "host.containers.internal"}, name)
}
