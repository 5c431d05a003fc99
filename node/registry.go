package node

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/registryapi"
)

// A registryServer is the HTTP server for container engines. It listens on registry.listen and registry.container_port.
type registryServer struct {
	listeners  []net.Listener
	containers net.Listener // nil unless registry.container_port is set
	handler    *registryapi.Handler
	http       *http.Server
	requests   requestCounter
	accepted   requestCounter // open listeners, plus connections that have not finished a request

	certificate *registryapi.Certificate // nil unless RegistryTLS.Mode is TLSFiles
}

// listen opens the listeners. It logs a warning if other hosts can reach the registry without TLS, because each host is
// expected to pull through its own node.
func (s *registryServer) listen(ctx context.Context, cfg Config, log *slog.Logger) error {
	for _, address := range hostnet.WithLocalhost(cfg.Registry.Listen...) {
		l, err := cfg.listenRegistry(ctx, address)
		if err != nil {
			if isMissingLoopback(address, cfg.Registry.Listen, err) {
				log.Debug("address not available", slog.String("address", address), slog.Any("error", err))
				continue
			}
			return addressError("registry.listen", address, err)
		}
		s.listeners = append(s.listeners, l)
	}

	if open := nonLoopbackAddresses(s.listeners...); len(open) > 0 && cfg.Registry.TLS == nil {
		log.Warn("registry is reachable from other hosts without TLS",
			slog.Any("addresses", open), slog.String("change", "registry.tls"))
	}

	if cfg.Registry.ContainerPort == 0 {
		return nil
	}
	address := fmt.Sprint("[::]:", cfg.Registry.ContainerPort) // a wildcard, because bridge addresses change (ADR 40)
	l, err := cfg.listenRegistry(ctx, address)
	if err != nil {
		return addressError("registry.container_port", address, err)
	}
	s.containers = registryapi.ContainerListener(cfg.Registry, l, log)
	return nil
}

func (s *registryServer) all() []net.Listener {
	if s.containers == nil {
		return s.listeners
	}
	return append(slices.Clone(s.listeners), s.containers)
}

func (s *registryServer) count(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.requests.add(1)
		defer s.requests.add(-1)
		h.ServeHTTP(w, r)
	})
}

// serve starts one goroutine per listener by calling run. Each goroutine exits when its listener is closed.
func (s *registryServer) serve(cfg registryapi.Config, run func(task func() error)) {
	var fresh sync.Map // connections that have not finished their first request
	limit := s.http.ConnState
	s.http.ConnState = func(c net.Conn, state http.ConnState) {
		if state == http.StateNew {
			fresh.Store(c, true)
			s.accepted.add(1)
		} else if state != http.StateActive && fresh.CompareAndDelete(c, true) {
			s.accepted.add(-1)
		}
		limit(c, state)
	}

	for _, l := range s.all() {
		if l != s.containers { // containers need no TLS, because their traffic stays on the host
			l = registryapi.Listener(cfg, l)
		}

		s.accepted.add(1)
		run(func() error {
			defer s.accepted.add(-1)
			return ignoreClosed(s.http.Serve(l))
		})
	}
}

// firstRequestGrace is how long shutdown waits for a new connection's first request.
const firstRequestGrace = 5 * time.Second

// stopAccepting closes the listeners and waits up to firstRequestGrace for each open connection to finish its first
// request. Without this wait, http.Server.Shutdown would close new connections without a response.
func (s *registryServer) stopAccepting(ctx context.Context) {
	s.closeListeners()
	ctx, cancel := context.WithTimeout(ctx, firstRequestGrace)
	defer cancel()
	s.accepted.waitIdle(ctx)
}

// closeListeners closes the listeners and disables keep-alives, so that clients reconnect once the node has restarted.
func (s *registryServer) closeListeners() {
	s.http.SetKeepAlivesEnabled(false)
	for _, l := range s.all() {
		_ = l.Close()
	}
}

// A requestCounter counts requests in progress. The zero value is ready to use.
type requestCounter struct {
	mu    sync.Mutex
	count int
	idle  chan struct{} // closed when count reaches 0; nil if there are no waiters
}

func (c *requestCounter) add(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.count += n
	if c.count == 0 && c.idle != nil {
		close(c.idle)
		c.idle = nil
	}
}

// waitIdle blocks until no request is in progress or ctx is done.
func (c *requestCounter) waitIdle(ctx context.Context) {
	c.mu.Lock()
	if c.count == 0 {
		c.mu.Unlock()
		return
	}

	if c.idle == nil {
		c.idle = make(chan struct{})
	}
	idle := c.idle
	c.mu.Unlock()

	select {
	case <-idle:
	case <-ctx.Done():
	}
}

func (n *Node) openRegistry(ctx context.Context) error {
	if err := n.openRegistryTLS(); err != nil {
		return err
	}

	n.cfg.Registry.OnUnknownUpstream = n.upstreams.RecordUnmirrored
	if n.cfg.Egress != EgressNo {
		n.cfg.Registry.BlobLocation = n.mirror.BlobLocation
	}
	n.cfg.Registry.Pulls = n.pulls
	if n.canServeLoopbackTLS() { // otherwise, clients have no alternative
		n.cfg.Registry.OnPlainLogin = n.plainLogins.record
	}
	n.cfg.Registry.LocalCertFile = engineconfig.NodeCertificateFile
	n.cfg.Registry.IsPinned = n.pins.IsTagPinned
	n.cfg.Registry.Tokens = tokenRelay{n}

	handler, err := registryapi.New(n.cfg.Registry, n.mirror, n.log, n.metrics)
	if err != nil {
		return err
	}
	n.registry.handler = handler
	n.registry.http = registryapi.NewServer(n.cfg.Registry, n.registry.count(handler), n.log)

	if err := n.registry.listen(ctx, n.cfg, n.log); err != nil {
		return err
	}
	return n.updateRegistryNames()
}
