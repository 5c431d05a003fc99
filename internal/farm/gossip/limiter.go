package gossip

import (
	"net"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/support/connlimit"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// Limits for incoming connections.
const (
	maxConns           = 256
	maxConnsPerNetwork = 32
	// maxReceivedBytes limits the total bytes received on all open connections. It bounds memory use, because
	// memberlist buffers entire messages before decrypting them.
	maxReceivedBytes = 32 << 20
	// newConnGrace is how long a new connection is exempt from eviction for being idle. Members send data immediately.
	newConnGrace = 100 * time.Millisecond
)

// incomingConns limits the number of incoming connections and the bytes received on them. Any connection can be
// evicted, so that an attacker cannot lock out members by holding all the slots. Eviction rarely affects members,
// because their connections are short-lived.
type incomingConns struct {
	rejections *rejections
	limiter    connlimit.Limiter

	mu       sync.Mutex
	received map[*limitedConn]int64 // bytes per open connection; nil after close
	total    int64
}

func newIncomingConns(r *rejections) *incomingConns {
	return &incomingConns{
		rejections: r,
		limiter:    connlimit.Limiter{Grace: newConnGrace},
		received:   map[*limitedConn]int64{},
	}
}

// A limitedConn is a connection that counts against the limits until it is closed or released.
type limitedConn struct {
	net.Conn
	all  *incomingConns
	slot *connlimit.Slot
}

// admit wraps conn to enforce the limits, evicting another connection if necessary. If close has been called, admit
// closes conn and returns nil. It must not be called concurrently.
func (in *incomingConns) admit(conn net.Conn) *limitedConn {
	groups := []connlimit.Group{{Limit: maxConns}}
	if network := hostnet.ClientNetwork(conn); network.IsValid() {
		groups = slices.Insert(groups, 0, connlimit.Group{Name: network.String(), Limit: maxConnsPerNetwork})
	}
	c := &limitedConn{Conn: conn, all: in}
	c.slot = in.limiter.Admit(groups, c.evict)

	in.mu.Lock()
	isClosed := in.received == nil
	if !isClosed {
		in.received[c] = 0
	}
	in.mu.Unlock()

	if isClosed {
		c.slot.Release()
		abort(conn)
		return nil
	}
	return c
}

// account records that n bytes were received on c. If the total for all connections exceeds maxReceivedBytes, it
// returns the connection with the highest byte count, which the caller should evict.
func (in *incomingConns) account(c *limitedConn, n int) (victim *limitedConn) {
	in.mu.Lock()
	defer in.mu.Unlock()

	if _, isOpen := in.received[c]; !isOpen {
		return nil
	}

	in.received[c] += int64(n)
	in.total += int64(n)
	if in.total <= maxReceivedBytes {
		return nil
	}

	for other, bytes := range in.received {
		if bytes > in.received[victim] {
			victim = other
		}
	}
	return victim
}

// close closes all connections and rejects future ones.
func (in *incomingConns) close() {
	in.mu.Lock()
	open := in.received
	in.received = nil
	in.mu.Unlock()
	for c := range open {
		_ = c.Close()
	}
}

func (c *limitedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.slot.AddBytes(n)
	if victim := c.all.account(c, n); victim != nil {
		victim.evict()
	}
	return n, err
}

func (c *limitedConn) Close() error {
	c.release()
	return c.Conn.Close()
}

func (c *limitedConn) evict() {
	if c.release() {
		c.all.rejections.count(limitReached, c.RemoteAddr().String())
		abort(c.Conn)
	}
}

// release frees the connection's slot. It returns false when the slot was already free.
func (c *limitedConn) release() bool {
	c.slot.Release()
	in := c.all
	in.mu.Lock()
	defer in.mu.Unlock()
	bytes, wasOpen := in.received[c]
	delete(in.received, c)
	in.total -= bytes
	return wasOpen
}

// abort resets conn, so that the kernel keeps no state for it.
func abort(conn net.Conn) {
	if tcp, ok := conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	_ = conn.Close()
}
