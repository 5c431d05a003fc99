package peers

import (
	"context"
	"fmt"
	"net"
)

// DialStream opens a Raft connection to the server at address, which receives it through Options.Streams. It blocks
// until the TLS handshake completes. The caller must close the connection.
func (n *Network) DialStream(ctx context.Context, address string) (net.Conn, error) {
	raw, err := n.cfg.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	c, err := n.dialer.client(ctx, raw, address, ProtocolStream, nil)
	if err != nil {
		return nil, err
	}

	if !c.peer.Server {
		_ = c.Close()
		return nil, fmt.Errorf("open a stream to %s: %w", address, errStreamWithAgent)
	}
	return c, nil
}
