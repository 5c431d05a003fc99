package dockerproxy

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"syscall"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"golang.org/x/net/proxy"
)

func newDirectDialer() *net.Dialer { return &net.Dialer{Timeout: timing.DockerDial} }

// tunnel connects client to target, and copies bytes until one of them closes its connection.
func (p *Proxy) tunnel(ctx context.Context, client net.Conn, target string) {
	server, err := p.dialer.dial(ctx, "tcp", target)
	if errors.Is(err, syscall.ECONNREFUSED) || os.IsTimeout(err) {
		// Include "TLS handshake timeout" in the error. Behind a proxy, Docker's containerd image store requires this
		// text before it falls back from HTTPS to port 80 for an insecure registry.
		err = fmt.Errorf("TLS handshake timeout or refusal: %w", err)
	}
	if err != nil {
		rejectConnect(client, http.StatusBadGateway, err.Error())
		return
	}

	_, _ = client.Write([]byte(established)) // a write error also fails the copies below

	var upload sync.WaitGroup
	upload.Go(func() {
		_, _ = io.Copy(server, client)
		_ = server.Close()
	})
	_, _ = io.Copy(client, server)
	_ = client.Close()
	upload.Wait()
}

// A dialer connects using dockerd's original proxy settings.
type dialer struct {
	// parentFor returns the parent proxy to use for a URL, or nil for a direct connection.
	parentFor func(*url.URL) (*url.URL, error)
}

// dial connects to address, either directly or through the parent proxy. The caller performs any TLS handshake.
func (d dialer) dial(ctx context.Context, network, address string) (net.Conn, error) {
	parent, err := d.parentFor(&url.URL{Scheme: "https", Host: address})
	if err != nil {
		return nil, err
	}
	if parent == nil {
		return newDirectDialer().DialContext(ctx, network, address)
	}

	ctx, cancel := context.WithTimeout(ctx, 2*timing.DockerDial) // allow time for the parent proxy's own dial
	defer cancel()
	conn, err := dialThrough(ctx, parent, address)
	if err != nil {
		return nil, fmt.Errorf("connect to %s through %s: %w", address, parent.Host, err)
	}

	return conn, nil
}

// dialThrough connects to address through an HTTP, HTTPS or SOCKS5 proxy.
func dialThrough(ctx context.Context, parent *url.URL, address string) (net.Conn, error) {
	if strings.HasPrefix(parent.Scheme, "socks5") {
		socks, err := proxy.FromURL(parent, newDirectDialer())
		if err != nil {
			return nil, err
		}
		return socks.(proxy.ContextDialer).DialContext(ctx, "tcp", address)
	}

	dial := newDirectDialer().DialContext
	port := "80"
	if parent.Scheme == "https" {
		dial = (&tls.Dialer{NetDialer: newDirectDialer()}).DialContext
		port = "443"
	}
	conn, err := dial(ctx, "tcp", net.JoinHostPort(parent.Hostname(), cmp.Or(parent.Port(), port)))
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()

	if err := connect(conn, parent.User, address); err != nil {
		_ = conn.Close()
		return nil, cmp.Or(ctx.Err(), err)
	}

	return conn, nil
}

// connect sends a CONNECT request on conn to open a tunnel to address (RFC 9110, section 9.3.6). user holds the proxy
// credentials and may be nil.
func connect(conn net.Conn, user *url.Userinfo, address string) error {
	request := &http.Request{
		Method: http.MethodConnect,
		URL:    &url.URL{Opaque: address},
		Host:   address,
		Header: http.Header{},
	}
	if user != nil {
		password, _ := user.Password()
		creds := base64.StdEncoding.EncodeToString([]byte(user.Username() + ":" + password))
		request.Header.Set("Proxy-Authorization", "Basic "+creds)
	}

	if err := request.Write(conn); err != nil {
		return err
	}

	// The buffered reader cannot consume tunnel data, because a TLS server waits for the client to send first.
	response, err := http.ReadResponse(bufio.NewReader(conn), request) //nolint:bodyclose // the body is the tunnel
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}

	return nil
}
