package gossip

import (
	"bytes"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/portcheck"
)

const tlsHandshake = 0x16 // the first byte of a TLS connection

// connectTimeout limits a dial or DNS lookup. It can be short, because the peer's kernel accepts connections even if
// the peer is overloaded.
const connectTimeout = 5 * time.Second

// A port is a memberlist.Transport that shields memberlist from unauthenticated clients. It limits incoming connections
// and routes TLS connections to Config.TLSHandler.
type port struct {
	memberlist.Transport
	gossip   *Gossip
	incoming *incomingConns
	packets  chan *memberlist.Packet
	streams  chan net.Conn

	closing chan struct{} // closed to stop delivery to memberlist
	closed  chan struct{} // closed when the inner transport has stopped
	once    sync.Once
	workers sync.WaitGroup
}

// newPort wraps inner and starts goroutines that run until Shutdown.
func newPort(g *Gossip, inner memberlist.Transport) *port {
	p := &port{
		Transport: inner,
		gossip:    g,
		incoming:  newIncomingConns(g.rejections),
		packets:   make(chan *memberlist.Packet),
		streams:   make(chan net.Conn),
		closing:   make(chan struct{}),
		closed:    make(chan struct{}),
	}

	p.workers.Go(func() {
		// Hold back incoming traffic until startup is complete. memberlist starts listening before it has registered
		// this node, so it could mistake stale gossip from the previous run for this node's current state.
		select {
		case <-g.started:
		case <-p.closing:
		}

		p.workers.Go(p.receivePackets)
		p.acceptStreams()
	})
	return p
}

// PacketCh implements memberlist.Transport.
func (p *port) PacketCh() <-chan *memberlist.Packet { return p.packets }

// StreamCh implements memberlist.Transport.
func (p *port) StreamCh() <-chan net.Conn { return p.streams }

// DialTimeout implements memberlist.Transport.
func (p *port) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	conn, err := p.Transport.DialTimeout(address, min(timeout, connectTimeout))
	if err != nil {
		return nil, err
	}
	p.gossip.exchanges.Add(1)
	p.gossip.onlyTCPSince.CompareAndSwap(nil, new(time.Now()))
	conn = outgoingConn{conn, sync.OnceFunc(func() { p.gossip.exchanges.Add(-1) })}
	return &checkedConn{Conn: conn, rejections: p.gossip.rejections}, nil
}

// Shutdown implements memberlist.Transport. The port keeps discarding packets until the inner transport has stopped,
// because unread packets would block its shutdown.
func (p *port) Shutdown() error {
	var err error
	p.once.Do(func() {
		close(p.closing)
		p.incoming.close()
		err = p.Transport.Shutdown()
		close(p.closed)
		p.workers.Wait()
	})
	return err
}

// receivePackets forwards UDP packets to memberlist until the port is closed. It drops those that are not encrypted
// gossip.
func (p *port) receivePackets() {
	for {
		select {
		case <-p.closed:
			return
		case packet := <-p.Transport.PacketCh():
			if !bytes.HasPrefix(packet.Buf, []byte{encryptionVersion}) {
				p.gossip.rejections.count(foreignPacket, packet.From.String())
				continue
			}

			p.gossip.onlyTCPSince.Store(nil)
			select {
			case p.packets <- packet:
			case <-p.closing:
			}
		}
	}
}

// acceptStreams applies the limits to incoming connections and dispatches them, until the port is closed.
func (p *port) acceptStreams() {
	for {
		select {
		case <-p.closed:
			return
		case conn := <-p.Transport.StreamCh():
			if c := p.incoming.admit(conn); c != nil {
				p.workers.Go(func() { p.dispatch(c) })
			}
		}
	}
}

// dispatch passes a connection to Config.TLSHandler or to memberlist, depending on its first byte.
func (p *port) dispatch(c *limitedConn) {
	g := p.gossip
	from := c.RemoteAddr().String()

	first := make([]byte, 1)
	_ = c.SetReadDeadline(time.Now().Add(g.cfg.Timings.StreamTimeout)) // if this fails, so does the read
	if _, err := io.ReadFull(c, first); err != nil {
		if c.release() && !portcheck.IsLocal(c, err) {
			g.rejections.count(timedOut, from)
		}
		abort(c.Conn)
		return
	}
	_ = c.SetReadDeadline(time.Time{})

	if first[0] == tlsHandshake && g.cfg.TLSHandler != nil {
		c.release() // the handler enforces its own limits
		g.cfg.TLSHandler(&peekedConn{c.Conn, first})
		return
	}

	stream := &checkedConn{Conn: &peekedConn{c, first}, rejections: g.rejections}
	select {
	case p.streams <- stream:
	case <-p.closing:
		_ = stream.Close()
	}
}

// A peekedConn is a connection whose first bytes have already been read. Read returns them again.
type peekedConn struct {
	net.Conn
	peeked []byte
}

func (c *peekedConn) Read(b []byte) (int, error) {
	if len(c.peeked) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.peeked)
	c.peeked = c.peeked[n:]
	return n, nil
}

// These constants describe the header of an encrypted memberlist message. A packet starts with the format version. On a
// stream, the version follows the message type and length.
//
// The version byte is not authenticated, so it must be validated here. An attacker could otherwise make memberlist
// v0.7.0 panic by replaying a message with version 0.
const (
	encryptionVersion = 1
	encryptedMessage  = 10
	versionOffset     = 5
)

// A checkedConn closes the connection if the first message is not encrypted or has the wrong format version.
type checkedConn struct {
	net.Conn
	rejections *rejections
	offset     int // bytes read so far
}

func (c *checkedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)

	differs := func(offset int, want byte) bool {
		i := offset - c.offset
		return 0 <= i && i < n && b[i] != want
	}
	if differs(0, encryptedMessage) || differs(versionOffset, encryptionVersion) {
		c.rejections.count(foreignStream, c.RemoteAddr().String())
		_ = c.Close()
		return 0, errors.New("received data that is not an encrypted gossip message")
	}

	c.offset += n
	return n, err
}
