package peers

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/pullonce/pullonce/internal/farm/peerid"
)

// A tlsConn is a TLS connection to or from a peer whose certificate is verified. Only one goroutine
// may read at a time.
type tlsConn struct {
	net.Conn        // the decrypted side
	records         *recordConn
	peer            peerid.Peer
	open            context.Context //nolint:containedctx // ends when the connection closes
	closed          context.CancelFunc
	firstReadFailed func(error) // called if the first Read fails with no data; may be nil
	firstRead       sync.Once
	hasReceived     atomic.Bool
}

func newTLSConn(c net.Conn, records *recordConn, peer peerid.Peer) *tlsConn {
	t := &tlsConn{Conn: c, records: records, peer: peer}
	t.open, t.closed = context.WithCancel(backgroundContext{})
	return t
}

// PeerID implements peerid.Identifier.
func (c *tlsConn) PeerID() string { return c.peer.ID }

// Close implements net.Conn. It also triggers AfterDisconnect callbacks.
func (c *tlsConn) Close() error {
	c.closed()
	return c.Conn.Close()
}

// Read implements net.Conn. If the first Read fails with no data, it calls firstReadFailed, because the peer may have
// rejected this node's certificate.
func (c *tlsConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.firstRead.Do(func() {
		c.hasReceived.Store(n > 0)
		if n == 0 && err != nil && c.firstReadFailed != nil {
			c.firstReadFailed(err)
		}
	})
	return n, err
}

// Write encrypts and sends b, batching the TLS records of large writes.
func (c *tlsConn) Write(b []byte) (int, error) {
	n, err := c.write(b)
	peerClosed := errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) ||
		errors.Is(err, io.ErrClosedPipe)
	if peerClosed && !c.hasReceived.Load() {
		// The peer may have sent a TLS alert before closing. Read it now so that the rejection is reported.
		_, _ = c.Read(make([]byte, 1))
	}
	return n, err
}

func (c *tlsConn) write(b []byte) (int, error) {
	if len(b) <= maxPlaintext {
		return c.Conn.Write(b)
	}
	c.records.expect(len(b))
	n, err := c.Conn.Write(b)
	if flushed := c.records.flush(); err == nil {
		err = flushed
	}
	return n, err
}
