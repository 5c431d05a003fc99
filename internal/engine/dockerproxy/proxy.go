package dockerproxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/http/httpproxy"
	"golang.org/x/time/rate"
)

// A Proxy serves the connections of dockerd. New creates one.
type Proxy struct {
	// MaxReloadWait limits how long a reload waits. A container that logs through the proxy never lets it become idle.
	MaxReloadWait time.Duration

	hostedPrefix string
	tls          *tls.Config        // nil: the proxy's files are bad
	routers      map[string]*router // by the host:port of a CONNECT
	node         *nodeWatch
	hosted       http.Handler
	plain        http.Handler // for requests that dockerd sends without TLS
	dialer       dialer
	buffers      bufferPool
	log          *slog.Logger
}

// New returns a Proxy with the files in dir. parent has the proxy settings that dockerd had before.
//
// New cannot fail, because dockerd reaches no registry without its proxy. If the files are bad, it logs the error, and
// the Proxy tunnels all connections.
func New(dir string, parent httpproxy.Config, log *slog.Logger) *Proxy {
	cfg, configErr := ReadConfig(dir)
	certificate, certificateErr := cfg.ReadCertificate(dir)
	p := &Proxy{
		MaxReloadWait: 50 * time.Minute, hostedPrefix: cfg.HostedPrefix, dialer: dialer{parent.ProxyFunc()}, log: log,
	}
	p.node = &nodeWatch{address: cfg.Node, log: log, suspected: make(chan struct{}, 1)}
	plain := newTransport()
	plain.Proxy = func(r *http.Request) (*url.URL, error) { return p.dialer.parentFor(r.URL) }
	p.plain = p.forward("http", "", plain)
	if err := cmp.Or(configErr, certificateErr); err != nil {
		log.Error("cannot load the proxy configuration or certificate, so pulls will bypass the farm: run p2pctl "+
			"setup docker --proxy", slog.Any("error", err))
		return p
	}

	p.tls = &tls.Config{Certificates: []tls.Certificate{*certificate}, MinVersion: tls.VersionTLS12}
	p.hosted = p.newHosted(cfg.Node)
	p.routers = map[string]*router{}
	for name := range cfg.Registries {
		p.routers[Address(name)] = p.newRouter(cfg, name)
	}
	return p
}

// Serve serves the connections that the user with the ID user makes to l, until ctx ends. l must be on IPv4 loopback.
//
// After a value on reload, Serve returns as soon as it has no connection. It serves new ones until then, so the caller
// can restart the process without interrupting a transfer. After Proxy.MaxReloadWait it closes the remaining ones.
func (p *Proxy) Serve(ctx context.Context, l *net.TCPListener, user uint32, reload <-chan os.Signal) error {
	listener := &userListener{TCPListener: l, user: user, log: p.log, logRefusal: rate.Sometimes{Interval: time.Minute}}
	var tasks sync.WaitGroup
	defer tasks.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	tasks.Go(func() { p.node.run(ctx) })
	tasks.Go(func() {
		select {
		case <-reload:
			time.AfterFunc(p.MaxReloadWait, cancel)
			listener.waitUntilIdle(ctx)
		case <-ctx.Done():
		}
		_ = listener.Close()
	})

	server := p.newServer(ctx, http.HandlerFunc(p.serveProxyRequest))
	defer func() { _ = server.Close() }()
	if err := server.Serve(listener); !errors.Is(err, net.ErrClosed) {
		return err
	}
	listener.waitUntilIdle(ctx) // a connection may have arrived just before the listener was closed
	return nil
}

func (p *Proxy) newServer(ctx context.Context, handler http.Handler) *http.Server {
	return &http.Server{
		Handler:           handler,
		BaseContext:       func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: time.Minute,
		IdleTimeout:       2 * time.Minute, // longer than dockerd's, so that it never reuses a closing connection
		ErrorLog:          slog.NewLogLogger(p.log.Handler(), slog.LevelWarn),
	}
}

// serveProxyRequest decides where a request of dockerd goes.
func (p *Proxy) serveProxyRequest(w http.ResponseWriter, r *http.Request) {
	target := strings.ToLower(r.URL.Host)
	isHosted := strings.TrimSuffix(hostOf(target), ".") == p.hostedPrefix
	if r.Method != http.MethodConnect {
		if isHosted {
			http.Error(w, "the registry proxy serves hosted images only over TLS", http.StatusBadGateway)
			return
		}
		p.plain.ServeHTTP(w, r)
		return
	}

	// A client sends nothing before the response to its CONNECT, so the server's buffer is empty.
	client, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer func() { _ = client.Close() }()
	defer context.AfterFunc(r.Context(), func() { _ = client.Close() })()
	// A build runs git with dockerd's proxy, but without its CAs. One host can serve both git and images.
	isGit := strings.HasPrefix(r.UserAgent(), "git/")
	switch {
	case isHosted && p.hosted == nil:
		refuse(client, http.StatusBadGateway, "the registry proxy cannot load its configuration or certificate: "+
			"run p2pctl setup docker --proxy")
	case isHosted:
		p.intercept(r.Context(), client, p.hosted)
	case p.routers[target] != nil && !isGit && !p.routers[target].mustTunnel(r.Context()):
		p.intercept(r.Context(), client, p.forward("https", target, p.routers[target]))
	default:
		p.tunnel(r.Context(), client, target)
	}
}

const established = "HTTP/1.1 200 OK\r\n\r\n"

// refuse responds to a CONNECT with an error. The reason is the status text, because dockerd shows only that.
func refuse(client net.Conn, status int, reason string) {
	reason = strings.Join(strings.Fields(reason), " ")
	_, _ = fmt.Fprintf(client, "HTTP/1.1 %d %s\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", status, reason)
}

// intercept accepts a CONNECT, opens TLS, and serves the requests inside until the connection ends.
func (p *Proxy) intercept(ctx context.Context, client net.Conn, handler http.Handler) {
	if _, err := client.Write([]byte(established)); err != nil {
		return
	}
	listener := oneConnection{conns: make(chan net.Conn, 1), addr: client.LocalAddr()}
	listener.conns <- tls.Server(client, p.tls)
	server := p.newServer(ctx, handler)
	server.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateClosed || state == http.StateHijacked {
			close(listener.conns)
		}
	}
	_ = server.Serve(listener)
}

// oneConnection is a listener that returns the connection in its channel, and fails when the channel is closed.
type oneConnection struct {
	conns chan net.Conn
	addr  net.Addr
}

func (l oneConnection) Accept() (net.Conn, error) {
	if conn, ok := <-l.conns; ok {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (l oneConnection) Addr() net.Addr { return l.addr }
func (l oneConnection) Close() error   { return nil }
