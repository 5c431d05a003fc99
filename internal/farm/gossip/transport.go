package gossip

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/netip"
	"time"

	"github.com/hashicorp/memberlist"
)

// netTransport is memberlist's UDP and TCP transport, with outgoing connections that close when the node stops. Otherwise a
// stop would wait for every node that does not answer.
type netTransport struct {
	*memberlist.NetTransport
	dial func(address string, timeout time.Duration) (net.Conn, error)
}

// newNetTransport opens the gossip port for TCP and UDP. The end of ctx aborts all connections that the transport dials.
func newNetTransport(ctx context.Context, listen netip.AddrPort, log *log.Logger) (*netTransport, error) {
	inner, err := memberlist.NewNetTransport(&memberlist.NetTransportConfig{
		BindAddrs: []string{listen.Addr().String()},
		BindPort:  int(listen.Port()),
		Logger:    log,
	})
	if err != nil {
		return nil, fmt.Errorf("listen for gossip on %s: %w", listen, err)
	}
	dial := func(address string, timeout time.Duration) (net.Conn, error) {
		conn, err := (&net.Dialer{Timeout: timeout}).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		return outgoingConn{conn, context.AfterFunc(ctx, func() { _ = conn.Close() })}, nil
	}
	return &netTransport{inner, dial}, nil
}

// DialTimeout implements memberlist.Transport.
func (t *netTransport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	return t.dial(address, timeout)
}

type outgoingConn struct {
	net.Conn
	stopWatching func() bool
}

func (c outgoingConn) Close() error {
	c.stopWatching()
	return c.Conn.Close()
}
