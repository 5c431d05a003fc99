package gossip

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/portcheck"
)

// First bytes of a connection.
const (
	tlsHandshake     = 0x16
	encryptedMessage = 10 // from memberlist; followed by a length of four bytes and an encrypted message
)

// filterTransport is a memberlist.Transport that drops packets and connections without a valid key before memberlist
// parses them. It passes TLS connections to Config.TLSHandler, and sends nothing to blocked members.
type filterTransport struct {
	memberlist.Transport
	gossip  *Gossip
	limiter *connLimiter
	packets chan *memberlist.Packet
	streams chan net.Conn

	closing chan struct{} // closed: memberlist gets nothing more
	closed  chan struct{} // closed: the inner transport has stopped
	once    sync.Once
	workers sync.WaitGroup
}

// newFilterTransport returns a transport that passes on only the valid packets and connections of inner. It starts the
// goroutines that filter; they wait for the start of g, and Shutdown ends them.
func newFilterTransport(g *Gossip, inner memberlist.Transport) *filterTransport {
	t := &filterTransport{
		Transport: inner, gossip: g, limiter: newConnLimiter(),
		packets: make(chan *memberlist.Packet), streams: make(chan net.Conn),
		closing: make(chan struct{}), closed: make(chan struct{}),
	}
	t.workers.Go(func() {
		// memberlist listens before it has an entry for this node. A forged one would take its place, and cause a panic later.
		select {
		case <-g.started:
		case <-t.closing:
		}
		t.workers.Go(t.filterPackets)
		t.acceptStreams()
	})
	return t
}

// PacketCh implements memberlist.Transport.
func (t *filterTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh implements memberlist.Transport.
func (t *filterTransport) StreamCh() <-chan net.Conn { return t.streams }

// WriteToAddress implements memberlist.NodeAwareTransport. It drops packets to blocked members.
func (t *filterTransport) WriteToAddress(b []byte, a memberlist.Address) (time.Time, error) {
	if t.gossip.isBlocked(a.Name) {
		return time.Now(), nil // like a lost packet
	}
	return t.WriteTo(b, a.Addr)
}

// DialAddressTimeout opens a connection to the node a. It fails when the node is blocked or does not answer within the
// timeout. Reading from the connection fails unless the node sends a valid message.
func (t *filterTransport) DialAddressTimeout(a memberlist.Address, timeout time.Duration) (net.Conn, error) {
	if t.gossip.isBlocked(a.Name) {
		return nil, fmt.Errorf("dial %s: member is blocked", a.Name)
	}
	conn, err := t.DialTimeout(a.Addr, timeout)
	if err != nil || !t.gossip.keys.enabled() {
		return conn, err
	}
	return &outgoing{Conn: conn, keys: t.gossip.keys}, nil
}

// Shutdown closes all pending connections and the inner transport, and blocks until the filter's goroutines have ended.
// It returns the inner transport's error. Later calls do nothing. The filter receives packets until the inner transport
// has stopped, because that one waits for its packets to be received.
func (t *filterTransport) Shutdown() error {
	var err error
	t.once.Do(func() {
		close(t.closing)
		for _, p := range t.limiter.close() {
			_ = p.conn.Close()
		}
		err = t.Transport.Shutdown()
		close(t.closed)
		t.workers.Wait()
	})
	return err
}

// filterPackets passes the packets that acceptsPacket accepts to memberlist, and drops all others. It runs until the
// transport is closed.
func (t *filterTransport) filterPackets() {
	scratch := make([]byte, maxPacketBytes)
	for {
		select {
		case p := <-t.Transport.PacketCh():
			if !t.acceptsPacket(p, scratch) {
				continue
			}
			select {
			case t.packets <- p:
			case <-t.closing:
			}
		case <-t.closed:
			return
		}
	}
}

// acceptsPacket reports whether a packet is valid and one of the gossip keys decrypts it. It counts all
// other packets. When gossip is not encrypted, it accepts every packet. scratch is memory for the decrypted packet.
func (t *filterTransport) acceptsPacket(p *memberlist.Packet, scratch []byte) bool {
	switch {
	case !t.gossip.keys.enabled():
		return true
	case len(p.Buf) > maxPacketBytes:
		t.gossip.rejections.count(oversized, p.From.String())
		return false
	case !t.gossip.keys.accepts(p.Buf, nil, scratch):
		t.gossip.rejections.count(undecryptablePacket, p.From.String())
		return false
	}
	return true
}

// acceptStreams passes new connections to handleStream until the transport is closed.
func (t *filterTransport) acceptStreams() {
	for {
		select {
		case conn := <-t.Transport.StreamCh():
			t.handleStream(conn)
		case <-t.closed:
			return
		}
	}
}

// handleStream starts a goroutine that checks a new connection. When the connection limits are reached, it closes
// another pending connection to make room, or the new one if there is no candidate.
func (t *filterTransport) handleStream(conn net.Conn) {
	slot, evicted := t.limiter.acquire(conn)
	if evicted != nil {
		abort(evicted.conn) // its own goroutine counts it
	}
	if slot != nil {
		t.workers.Go(func() { t.classify(&incoming{Conn: conn, limiter: t.limiter, slot: slot}) })
		return
	}
	select {
	case <-t.closing:
	default:
		t.gossip.rejections.count(limitReached, conn.RemoteAddr().String())
	}
	abort(conn)
}

// classify reads the first bytes of a connection. It passes a TLS connection to Config.TLSHandler, and one that starts
// with a valid gossip message to memberlist. It closes and counts all others, and those that were evicted to make room
// for another connection. A port check from this host is not counted.
func (t *filterTransport) classify(c *incoming) {
	why, err := t.readStart(c)
	if !t.limiter.accept(c.slot) {
		why, err = limitReached, errEvicted
	}
	switch {
	case errors.Is(err, errTLS) && t.gossip.cfg.TLSHandler != nil:
		c.release()
		t.gossip.cfg.TLSHandler(c)
	case len(c.buffered) == 0 && portcheck.IsLocal(c, err):
		abort(c)
	case err != nil:
		t.gossip.rejections.count(why, c.RemoteAddr().String())
		abort(c)
	default:
		select {
		case t.streams <- c:
		case <-t.closing:
			_ = c.Close()
		}
	}
}

var (
	// errTLS means that a connection starts with a TLS handshake.
	errTLS = errors.New("a TLS handshake")
	// errEvicted means that a connection was closed to make room for another one.
	errEvicted = errors.New("evicted for another connection")
)

// readStart reads the first message of a connection and checks that a gossip key decrypts it. Without gossip keys, it reads
// only one byte. The bytes stay in c.buffered for the next reader. It returns errTLS for a TLS connection, whose handshake
// it does not read. After any other error the caller must close the connection; the reason then says why, for the metrics.
func (t *filterTransport) readStart(c *incoming) (reason, error) {
	if err := c.SetReadDeadline(time.Now().Add(t.gossip.cfg.Timings.StreamTimeout)); err != nil {
		return timedOut, err
	}
	if err := c.readAhead(1); err != nil {
		return timedOut, err
	}
	if c.buffered[0] == tlsHandshake {
		if err := c.SetReadDeadline(time.Time{}); err != nil {
			return timedOut, err
		}
		return unexpectedTLS, errTLS
	}
	if why, err := t.readFrame(c); err != nil {
		return why, err
	}
	return undecryptableStream, c.SetReadDeadline(time.Time{})
}

// readFrame reads the first encrypted message of a connection. It fails when the message is not encrypted with a known
// key, is too long, does not arrive in time, or exceeds the memory limit for pending connections; the reason names the
// case. When gossip is not encrypted, it reads nothing and succeeds.
func (t *filterTransport) readFrame(c *incoming) (reason, error) {
	if !t.gossip.keys.enabled() {
		return 0, nil
	}
	if c.buffered[0] != encryptedMessage {
		return undecryptableStream, errors.New("not encrypted")
	}
	if err := c.readAhead(4); err != nil {
		return timedOut, err
	}
	size := int64(binary.BigEndian.Uint32(c.buffered[1:]))
	if size > maxFrameBytes {
		return oversized, fmt.Errorf("frame of %d bytes", size)
	}
	if !c.reserve(size) {
		return limitReached, errEvicted
	}
	if err := c.readAhead(int(size)); err != nil {
		return timedOut, err
	}
	if !t.gossip.keys.accepts(c.buffered[5:], c.buffered[:5], nil) {
		return undecryptableStream, errors.New("invalid, or encrypted with an unknown key")
	}
	return 0, nil
}

// abort closes a connection at once and discards data that is not sent yet. It also frees the connection's slot in the
// limiter.
func abort(conn net.Conn) {
	if c, ok := conn.(*incoming); ok {
		defer c.release()
		conn = c.Conn
	}
	if tcp, ok := conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	_ = conn.Close()
}

// incoming is a connection from another host. It keeps its slot until it is closed or passed to the TLS handler.
type incoming struct {
	net.Conn
	limiter  *connLimiter
	slot     *connSlot
	buffered []byte // read by the filter, and not yet by the user
}

// readAhead reads n more bytes and appends them to c.buffered. It fails when the connection ends or times out before
// that. It allocates memory only as bytes arrive, because the sender may announce more than it sends.
func (c *incoming) readAhead(n int) error {
	const step = 64 << 10
	for n > 0 {
		part := make([]byte, min(n, max(step, len(c.buffered))))
		if _, err := io.ReadFull(c.Conn, part); err != nil {
			return err
		}
		c.buffered = append(c.buffered, part...)
		c.slot.received.Add(int64(len(part)))
		n -= len(part)
	}
	return nil
}

// reserve reserves memory for n bytes. It may close other connections that are still being checked. It returns false
// when the limits do not permit it.
func (c *incoming) reserve(n int64) bool {
	out, ok := c.limiter.reserve(c.slot, n)
	for _, p := range out {
		abort(p.conn)
	}
	return ok
}

// release frees the connection's slot in the limiter. It may be called more than once.
func (c *incoming) release() { c.limiter.release(c.slot) }

// Read returns the bytes that the filter has already read, and after them the bytes of the connection.
func (c *incoming) Read(b []byte) (int, error) {
	if len(c.buffered) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.buffered)
	if c.buffered = c.buffered[n:]; len(c.buffered) == 0 {
		c.buffered = nil
	}
	return n, nil
}

// Close implements net.Conn. It may be called more than once.
func (c *incoming) Close() error {
	c.release()
	return c.Conn.Close()
}

// outgoing is a connection to another host, which answers with one encrypted message.
type outgoing struct {
	net.Conn
	keys  *keys
	reply *bytes.Buffer // nil until the reply is checked
}

// Read returns the bytes of the reply. The first call reads the whole reply, and fails as readReply does.
func (c *outgoing) Read(b []byte) (n int, err error) {
	if c.reply == nil {
		if c.reply, err = c.readReply(); err != nil {
			return 0, err
		}
	}
	return c.reply.Read(b)
}

// readReply returns the next message of the connection, still encrypted. It fails when the message is incomplete or too
// long, and when no gossip key decrypts it.
func (c *outgoing) readReply() (*bytes.Buffer, error) {
	reply := new(bytes.Buffer)
	if _, err := io.CopyN(reply, c.Conn, 5); err != nil {
		return nil, err
	}
	size := int64(binary.BigEndian.Uint32(reply.Bytes()[1:]))
	if reply.Bytes()[0] != encryptedMessage || size > maxFrameBytes {
		return nil, errors.New("the reply is not encrypted, or too long")
	}
	if _, err := io.CopyN(reply, c.Conn, size); err != nil {
		return nil, err
	}
	if !c.keys.accepts(reply.Bytes()[5:], reply.Bytes()[:5], nil) {
		return nil, errors.New("the reply is invalid, or encrypted with an unknown key")
	}
	return reply, nil
}

// isBlocked reports whether Config.Blocked excludes a member. This node itself is never blocked.
func (g *Gossip) isBlocked(id string) bool {
	return id != "" && id != g.cfg.ID && g.cfg.Blocked != nil && g.cfg.Blocked(id)
}

var _ memberlist.NodeAwareTransport = (*filterTransport)(nil)
