package gossip

import (
	"fmt"
	"log"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// netTransport is memberlist's UDP and TCP transport, with connections that close when the node stops. Otherwise a
// stop would wait for every node that does not answer.
type netTransport struct {
	*memberlist.NetTransport
	stopping <-chan struct{}
}

// newNetTransport opens the gossip port for TCP and UDP. Closing stopping aborts all connections that the transport dials.
func newNetTransport(listen netip.AddrPort, log *log.Logger, stopping <-chan struct{}) (*netTransport, error) {
	inner, err := memberlist.NewNetTransport(&memberlist.NetTransportConfig{
		BindAddrs: []string{listen.Addr().String()},
		BindPort:  int(listen.Port()),
		Logger:    log,
	})
	if err != nil {
		return nil, fmt.Errorf("listen for gossip on %s: %w", listen, err)
	}
	return &netTransport{NetTransport: inner, stopping: stopping}, nil
}

// DialTimeout implements memberlist.Transport.
func (t *netTransport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	dialer := net.Dialer{Timeout: timeout, Cancel: t.stopping} //nolint:staticcheck // memberlist passes no context
	conn, err := dialer.Dial("tcp", address)
	if err != nil {
		return nil, err
	}
	s := &closableConn{Conn: conn, closed: make(chan struct{})}
	go s.closeOn(t.stopping)
	return s, nil
}

// closableConn is a connection that its user or the node's stop closes.
type closableConn struct {
	net.Conn
	once   sync.Once
	closed chan struct{}
}

// closeOn closes the connection when stopping is closed, and returns when the connection is closed.
func (s *closableConn) closeOn(stopping <-chan struct{}) {
	select {
	case <-stopping:
		_ = s.Close()
	case <-s.closed:
	}
}

// Close implements net.Conn. It may be called more than once.
func (s *closableConn) Close() error {
	var err error
	s.once.Do(func() {
		close(s.closed)
		err = s.Conn.Close()
	})
	return err
}
