package trust

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"net"
	"sync"
	"time"
)

// A connection is a TLS connection with a member. It is in connections until it is closed.
type connection struct {
	*tls.Conn

	raw      net.Conn // below TLS
	id       string   // of the member
	protocol string   // chosen by ALPN
	chain    []*x509.Certificate
	usage    x509.ExtKeyUsage // what the chain was checked for
	keyHash  [sha256.Size]byte
	table    *connections
}

// PeerID returns the id of the node at the other end, from its certificate. Package peerid uses it.
func (c *connection) PeerID() string { return c.id }

// Close closes the connection. It first tells the other side, for which it can block for up to 5 s.
func (c *connection) Close() error {
	c.table.remove(c)
	return c.Conn.Close()
}

// abort closes the connection at once, and sends no TLS alert. Blocked reads and writes fail.
func (c *connection) abort() {
	c.table.remove(c)
	_ = c.raw.Close()
}

// connections are the open connections with members, by node id.
type connections struct {
	mu    sync.Mutex
	nodes map[string]*nodeConnections
	count int
}

// nodeConnections are the open connections with one node.
type nodeConnections struct {
	conns map[*connection]struct{}
	// keyHash and expires belong to the newest certificate that the node has shown. It also counts for older connections of the same
	// key, so that a renewal closes no connection.
	keyHash [sha256.Size]byte
	expires time.Time
}

func newConnections() *connections { return &connections{nodes: make(map[string]*nodeConnections)} }

// add adds an open connection to the table, and stores the node's latest certificate expiry.
func (t *connections) add(c *connection) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.nodes[c.id]
	if n == nil {
		n = &nodeConnections{conns: make(map[*connection]struct{})}
		t.nodes[c.id] = n
	}
	n.conns[c] = struct{}{}
	t.count++
	if expires := c.chain[0].NotAfter; expires.After(n.expires) {
		n.keyHash, n.expires = c.keyHash, expires
	}
}

// remove deletes a connection from the table. It does not close the connection, and does nothing when it is not in the
// table.
func (t *connections) remove(c *connection) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.nodes[c.id]
	if n == nil {
		return
	}
	if _, ok := n.conns[c]; !ok {
		return
	}
	delete(n.conns, c)
	t.count--
	if len(n.conns) == 0 {
		delete(t.nodes, c.id)
	}
}

// closeWhere closes the connections for which condition returns true.
func (t *connections) closeWhere(condition func(*connection) bool) {
	for _, c := range t.all() {
		if condition(c) {
			c.abort()
		}
	}
}

// closeExpired closes the connections whose certificates had expired at now, and returns their number.
func (t *connections) closeExpired(now time.Time) int {
	expired := t.expired(now)
	for _, c := range expired {
		c.abort()
	}
	return len(expired)
}

// expired returns the open connections with nodes whose certificates had expired at the time now. A connection counts
// as renewed when its node has since connected with a newer certificate for the same key.
func (t *connections) expired(now time.Time) (list []*connection) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, n := range t.nodes {
		for c := range n.conns {
			expires := c.chain[0].NotAfter
			if c.keyHash == n.keyHash {
				expires = n.expires
			}
			if now.After(expires) {
				list = append(list, c)
			}
		}
	}
	return list
}

// all returns the open connections as a new list, so that the caller can close them without the lock.
func (t *connections) all() []*connection {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := make([]*connection, 0, t.count)
	for _, n := range t.nodes {
		for c := range n.conns {
			all = append(all, c)
		}
	}
	return all
}

// size returns the number of open connections.
func (t *connections) size() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.count
}
