// Package badlink gives the hosts of a test network links that can be slow or stall. It works on any connections, also in virtual
// time. Goroutines may share a Link.
package badlink

import (
	"net"
	"slices"
	"sync"
	"time"
)

// segment is how many bytes of one connection use a link before the next connection gets its turn.
const segment = 16 << 10

// A Link connects one host to all others. Its connections share its rate, in each direction. The zero value has no limit.
type Link struct {
	mu       sync.Mutex
	rate     int64        // bytes a second
	freeFrom [2]time.Time // of each direction
}

// The directions of a link, seen from its host.
const (
	up = iota
	down
)

// Limit sets the rate in bytes a second; 0 means no limit.
func (l *Link) Limit(rate int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.rate = rate
}

// Stall lets no byte pass for some time. Connections stay open.
func (l *Link) Stall(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	end := time.Now().Add(d)
	l.freeFrom = [2]time.Time{end, end}
}

// reserve returns when n more bytes will have passed.
func (l *Link) reserve(direction, n int) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	free := &l.freeFrom[direction]
	if now := time.Now(); free.Before(now) {
		*free = now
	}
	if l.rate > 0 {
		*free = free.Add(time.Duration(n) * time.Second / time.Duration(l.rate))
	}
	return *free
}

// Wrap makes c use the links of both ends. Only the end that has dialled calls it.
func Wrap(c net.Conn, local, remote *Link) net.Conn { return conn{c, local, remote} }

type conn struct {
	net.Conn
	local, remote *Link
}

func pass(n int, from, to *Link) {
	sent, received := from.reserve(up, n), to.reserve(down, n)
	time.Sleep(max(time.Until(sent), time.Until(received)))
}

func (c conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p[:min(len(p), segment)])
	pass(n, c.remote, c.local)
	return n, err
}

func (c conn) Write(p []byte) (written int, err error) {
	for part := range slices.Chunk(p, segment) {
		pass(len(part), c.local, c.remote)
		n, err := c.Conn.Write(part)
		written += n
		if err != nil {
			return written, err
		}
	}
	return written, nil
}
