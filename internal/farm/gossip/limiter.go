package gossip

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
)

// Limits for connections whose start has not been checked yet, and for the bytes that they may announce.
const (
	maxConns             = 256
	maxConnsPerAddress   = 32 // from one address
	maxFrameBytes        = 8 << 20
	maxPendingBytes      = 64 << 20
	maxPendingPerAddress = 2 * maxFrameBytes
	maxPacketBytes       = 8 << 10
)

// minPendingTime is the time that a new connection gets before others can evict it. A member sends its first message
// at once.
const minPendingTime = 100 * time.Millisecond

// connLimiter limits incoming connections. When there is no free slot, a new connection evicts one that has not been
// checked yet. Otherwise a host without a key could occupy all slots and lock out the members.
type connLimiter struct {
	mu        sync.Mutex
	total     usage
	byAddress map[netip.Addr]*usage
	pending   []*connSlot // not checked yet, oldest first
	closed    bool
}

// usage counts the connections, and the bytes reserved for their first messages.
type usage struct {
	connections int
	bytes       int64
}

// connSlot is the slot of one connection.
type connSlot struct {
	conn     net.Conn
	address  netip.Addr
	opened   time.Time
	received atomic.Int64 // bytes so far

	bytes    int64 // reserved; this field and released are guarded by connLimiter.mu
	released bool
}

// newConnLimiter returns a limiter that has given no slots yet.
func newConnLimiter() *connLimiter { return &connLimiter{byAddress: make(map[netip.Addr]*usage)} }

// acquire returns a slot for conn. If a connection limit is reached, another pending connection loses its slot: it is
// returned as evicted, and the caller must close it. Both results are nil when no slot can be freed or the limiter is
// closed.
func (s *connLimiter) acquire(conn net.Conn) (p, evicted *connSlot) {
	p = &connSlot{conn: conn, address: clientNetwork(conn), opened: time.Now()}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, nil
	}
	one := s.byAddress[p.address]
	if near := one != nil && one.connections >= maxConnsPerAddress; near || s.total.connections >= maxConns {
		evicted = s.evictionCandidate(p, func(other *connSlot) bool { return !near || other.address == p.address })
		if evicted == nil {
			return nil, nil
		}
		s.remove(evicted)
	}
	s.total.connections++
	if p.address.IsValid() {
		if one = s.byAddress[p.address]; one == nil {
			one = &usage{}
			s.byAddress[p.address] = one
		}
		one.connections++
	}
	s.pending = append(s.pending, p)
	return p, evicted
}

// reserve reserves memory of the given number of bytes for the first message of the connection p. If a limit is
// reached, other pending connections lose their slots: evicted lists them, and the caller must close them, also when ok
// is false. ok is false when evicting is not enough, or when p itself has lost its slot.
func (s *connLimiter) reserve(p *connSlot, bytes int64) (evicted []*connSlot, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p.released {
		return nil, false
	}
	one := s.byAddress[p.address]
	for {
		near := one != nil && one.bytes+bytes > maxPendingPerAddress
		if !near && s.total.bytes+bytes <= maxPendingBytes {
			break
		}
		other := s.evictionCandidate(p, func(other *connSlot) bool { return other.bytes > 0 && (!near || other.address == p.address) })
		if other == nil {
			return evicted, false
		}
		s.remove(other)
		evicted = append(evicted, other)
	}
	p.bytes += bytes
	s.total.bytes += bytes
	if one != nil {
		one.bytes += bytes
	}
	return evicted, true
}

// evictionCandidate returns the pending connection that should lose its slot in favour of p, or nil when there is none.
// Only connections for which fits returns true are candidates. Of those older than minPendingTime it returns the one
// that has sent the fewest bytes; if none is that old, it returns the oldest.
func (s *connLimiter) evictionCandidate(p *connSlot, fits func(*connSlot) bool) *connSlot {
	var found *connSlot
	for _, other := range s.pending {
		if other == p || !fits(other) {
			continue
		}
		if found != nil && time.Since(other.opened) < minPendingTime {
			break // all later ones are younger still
		}
		if found == nil || other.received.Load() < found.received.Load() {
			found = other
		}
	}
	return found
}

// accept ends the check of a connection, so that others can no longer evict it. It returns false when the connection
// has already lost its slot.
func (s *connLimiter) accept(p *connSlot) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = slices.DeleteFunc(s.pending, func(other *connSlot) bool { return other == p })
	return !p.released
}

// release frees the slot of a connection and its reserved bytes. It may be called more than once.
func (s *connLimiter) release(p *connSlot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.remove(p)
}

// remove frees the slot of a pending connection and its reserved bytes. It does not close the connection. It does
// nothing for a slot that is already free. The caller must hold s.mu.
func (s *connLimiter) remove(p *connSlot) {
	if p.released {
		return
	}
	p.released = true
	s.pending = slices.DeleteFunc(s.pending, func(other *connSlot) bool { return other == p })
	s.total.connections--
	s.total.bytes -= p.bytes
	if one := s.byAddress[p.address]; one != nil {
		one.connections--
		one.bytes -= p.bytes
		if one.connections == 0 {
			delete(s.byAddress, p.address)
		}
	}
}

// close makes all further acquire calls fail. It returns the connections that have not been checked yet.
func (s *connLimiter) close() []*connSlot {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	return slices.Clone(s.pending)
}

// clientNetwork returns the client's address as access.Network groups it, or the zero Addr when the connection has no
// IP address.
func clientNetwork(conn net.Conn) netip.Addr {
	a, err := netip.ParseAddrPort(conn.RemoteAddr().String())
	if err != nil {
		return netip.Addr{}
	}
	return access.Network(a.Addr())
}
