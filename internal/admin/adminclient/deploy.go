package adminclient

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"sync/atomic"
	"time"
)

// connectTimeout limits the time to dial one server and complete the TLS handshake before trying the next.
const connectTimeout = 10 * time.Second

// Credentials holds the name and password of a farm user.
type Credentials struct{ User, Password string }

// NewForDeployer returns a client for a user with deploy permission. addresses is a comma-separated list of server
// registry addresses, each as https://host:port. The client trusts only the CAs in caPEM. It does not connect yet.
func NewForDeployer(addresses string, caPEM []byte, creds Credentials) (*Client, error) {
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(caPEM) {
		return nil, errors.New("the CA file contains no certificate; run p2pctl ca on a farm host to get it")
	}

	c, transport := newClient(addresses)
	servers := &serverDialer{client: c, roots: roots}
	for address := range strings.SplitSeq(addresses, ",") {
		u, err := url.Parse(strings.TrimSpace(address))
		if err != nil || u.Scheme != "https" || u.Port() == "" || !isOnlyHost(u) {
			return nil, errors.New("each address must be https://host:port, without credentials or a path")
		}
		servers.hosts = append(servers.hosts, u.Host)
	}

	c.base = "https://" + servers.hosts[0]
	c.creds = &creds
	transport.DialTLSContext = servers.dial
	return c, nil
}

// A serverDialer connects to one of several servers. Failover happens only while dialing, so a request is never sent
// twice.
type serverDialer struct {
	hosts  []string // as host:port
	client *Client
	roots  *x509.CertPool
	last   atomic.Int64 // index of the last server that accepted a connection
}

// dial tries each server in turn and returns the first TLS connection that succeeds. It starts with the most recently
// used server.
func (s *serverDialer) dial(ctx context.Context, network, _ string) (net.Conn, error) {
	var failures []string
	first := int(s.last.Load())
	for i := range s.hosts {
		at := (first + i) % len(s.hosts)
		conn, err := s.connect(ctx, network, s.hosts[at])
		if err == nil {
			s.last.Store(int64(at))
			return conn, nil
		}
		failures = append(failures, fmt.Sprintf("%s: %v", s.hosts[at], err))
	}

	return nil, &net.OpError{Op: "dial", Net: network, Err: errors.New(strings.Join(failures, "; "))}
}

// connect dials one server and verifies its certificate.
func (s *serverDialer) connect(ctx context.Context, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	raw, err := s.client.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}

	name, _, _ := net.SplitHostPort(address) // validated by NewForDeployer
	conn := tls.Client(raw, &tls.Config{ServerName: name, RootCAs: s.roots, MinVersion: tls.VersionTLS13})
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}
