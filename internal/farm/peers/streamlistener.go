package peers

import (
	"net"
	"sync"
)

// streamBacklog is how many connections may wait for Accept. Each remote server opens two or three connections.
const streamBacklog = 32

// A StreamListener is a net.Listener for connections that other nodes open with DialStream. To use it, set
// Options.Streams to its Add method.
type StreamListener struct {
	address net.Addr
	waiting chan net.Conn
	closed  chan struct{}
	once    sync.Once
}

// NewStreamListener returns a StreamListener whose Addr is address, which should be the peer listener's address.
func NewStreamListener(address net.Addr) *StreamListener {
	return &StreamListener{address: address, waiting: make(chan net.Conn, streamBacklog), closed: make(chan struct{})}
}

// Add queues c for Accept without blocking. It closes c if the backlog is full or the listener is closed.
func (l *StreamListener) Add(c net.Conn) {
	select {
	case <-l.closed:
		_ = c.Close()
		return
	default:
	}

	select {
	case l.waiting <- c:
	default:
		_ = c.Close() // the other node dials again
	}
}

// Accept waits for the next connection passed to Add. After Close, it returns net.ErrClosed.
func (l *StreamListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.waiting:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close closes the listener and all queued connections. It is idempotent and always returns nil.
func (l *StreamListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	for {
		select {
		case c := <-l.waiting:
			_ = c.Close()
		default:
			return nil
		}
	}
}

// Addr implements net.Listener.
func (l *StreamListener) Addr() net.Addr { return l.address }
