//go:build system

package deb

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	httpPort     = 80
	registryPort = 443
	tokenPort    = 444
)

// An attack specifies the ports on which a simulated attacker intercepts connections, and how it responds.
type attack struct {
	name      string
	ports     []int
	plainHTTP bool // if false, the impostor presents an untrusted certificate
}

// An impostor is an attacker on the network path to the mock registries. It records every HTTP request that it
// receives. A client that verifies certificates sends none, so it can neither get an image nor leak credentials.
type impostor struct {
	untrusted *tls.Config
	serving   sync.WaitGroup

	mu          sync.Mutex
	attack      attack
	conns       []net.Conn
	intercepted int
	requests    []string
}

func newImpostor(t *testing.T) *impostor {
	t.Helper()
	untrusted, _, err := hub.SelfSigned(hubAlias, "auth.docker.io", "ghcr.io") // only the CA is wrong
	check(t, err)

	im := &impostor{untrusted: untrusted}
	t.Cleanup(func() {
		im.switchTo(attack{})
		im.serving.Wait()
	})
	return im
}

// addRegistry starts a registry that the farm's hosts trust, and whose connections pass through the impostor.
func (im *impostor) addRegistry(t *testing.T, f *proxyFarm, name string, names netfarm.HubNames) {
	t.Helper()
	at := f.addHost(t, name[:4])
	listen := func(port int) net.Listener {
		l, err := at.Listen(t.Context(), "tcp", fmt.Sprint("0.0.0.0:", port))
		check(t, err)
		return interceptedListener{l, im, port}
	}
	trusted, ca, err := hub.SelfSigned(names.Registry, names.Token)
	check(t, err)

	cfg := newAccounts()
	cfg.TLS = trusted
	cfg.RegistryURL = "https://" + names.Registry
	cfg.AuthURL = fmt.Sprintf("https://%s:%d", names.Token, tokenPort)
	cfg.RegistryListener = listen(registryPort)
	cfg.AuthListener = listen(tokenPort)
	cfg.CDNListener = listen(httpPort) // only the impostor uses this port, because blobs are not redirected
	cfg.NoRedirect = true
	registry, err := hub.Start(cfg)
	check(t, err)
	t.Cleanup(func() { _ = registry.Close() })

	f.registries[name] = registry
	f.each(fmt.Sprintf("echo '%s' >>/etc/ssl/certs/ca-certificates.crt", ca))
	f.each(fmt.Sprintf("echo %s %s %s >>/etc/hosts", at.Addr(), names.Registry, names.Token))
}

// switchTo starts an attack and closes all connections, so that clients have to reconnect. It returns the number of
// connections that the previous attack intercepted, and the requests that they carried.
func (im *impostor) switchTo(next attack) (intercepted int, requests []string) {
	im.mu.Lock()
	defer im.mu.Unlock()

	for _, conn := range im.conns {
		_ = conn.Close()
	}
	intercepted = im.intercepted
	requests = im.requests

	im.attack = next
	im.conns = nil
	im.intercepted = 0
	im.requests = nil
	return intercepted, requests
}

// intercept takes over conn if the current attack covers port, and reports whether it did.
func (im *impostor) intercept(conn net.Conn, port int) bool {
	im.mu.Lock()
	defer im.mu.Unlock()

	im.conns = append(im.conns, conn)
	if !slices.Contains(im.attack.ports, port) {
		return false
	}

	im.intercepted++
	if !im.attack.plainHTTP {
		conn = tls.Server(conn, im.untrusted)
	}
	im.serving.Go(func() { im.serve(conn) })
	return true
}

// serve records one request. Like a web server, it also responds to an unexpected TLS handshake with an HTTP error,
// which makes an insecure client fall back to plain HTTP.
func (im *impostor) serve(conn net.Conn) {
	const tlsHandshake = 0x16
	defer conn.Close()

	in := bufio.NewReader(conn)
	if first, err := in.Peek(1); err == nil && first[0] != tlsHandshake {
		if r, err := http.ReadRequest(in); err == nil {
			im.mu.Lock()
			im.requests = append(im.requests, r.Method+" "+r.Host+r.URL.Path)
			im.mu.Unlock()
		}
	}
	_, _ = io.WriteString(conn, "HTTP/1.0 400 Bad Request\r\n\r\n")
}

// An interceptedListener is a listener that returns only the connections that the attacker does not intercept.
type interceptedListener struct {
	net.Listener
	impostor *impostor
	port     int
}

func (l interceptedListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil || !l.impostor.intercept(conn, l.port) {
			return conn, err
		}
	}
}
