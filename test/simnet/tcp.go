package simnet

import (
	"bytes"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

const (
	// sendBuffer limits the unsent bytes on a connection, and receiveBuffer limits the unread bytes.
	sendBuffer    = 256 << 10
	receiveBuffer = 256 << 10
	// The keepalive settings match Go's defaults: an idle connection is probed every 15 s and fails after 150 s without
	// a response.
	keepaliveInterval = 15 * time.Second
	keepaliveTimeout  = 10 * keepaliveInterval
)

// streams pools the buffers for conn.stream. Idle connections release their buffers because a large farm has tens of
// thousands of connections.
var streams = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// A conn is one end of a connection. Its send goroutine delivers written data to the peer.
type conn struct {
	network *Network
	process *Process
	at      endpoint
	peer    *conn

	// stream buffers written data until the peer reads it, and is nil when empty. It holds the segments listed in
	// c.sent, followed by c.unsent bytes.
	stream *bytes.Buffer
	sent   []segment
	unsent int

	closed  bool      // Close was called; unsent bytes are still delivered
	gone    bool      // the host has discarded the connection and answers packets with a reset
	dropped bool      // all packets are dropped; see Network.BlackholeConns
	readErr error     // Read returns this after all data, once readEnd has passed
	readEnd time.Time // when the peer's FIN or reset arrives

	readDeadline, writeDeadline time.Time
	writing                     bool // serializes Write calls, as on a real socket

	readable, writable, sendable signal
}

// A segment is a run of bytes that becomes readable at its arrival time.
type segment struct {
	bytes   int
	arrival time.Time
}

func newConnection(dialer *Process, from endpoint, acceptor *Process, to endpoint) (client, server *conn) {
	n := dialer.host.network
	client = &conn{network: n, process: dialer, at: from}
	server = &conn{network: n, process: acceptor, at: to, peer: client}
	client.peer = server
	dialer.sockets[client] = true
	acceptor.sockets[server] = true

	go client.send()
	go server.send()
	return client, server
}

// send transmits written data to the peer, one segment at a time, until the connection is closed or fails.
func (c *conn) send() {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()

	for !c.gone {
		if !c.hasWork() {
			c.network.wait(c.sendable.next(), nil, time.Now().Add(keepaliveInterval))
		}
		c.awaitPath()

		switch {
		case c.gone:
		case c.peer.gone:
			c.awaitReset()
			c.fail(syscall.ECONNRESET)
		case c.unsent > 0 && c.hasWork():
			c.sendSegment()
		case c.unsent == 0 && c.closed:
			c.peer.endReading(io.EOF, c.delay())
			c.forget()
			c.peer.wakeIfBlocked()
		}
	}
}

func (c *conn) delay() time.Duration { return c.process.host.delay(c.peer.process.host) }

// hasWork reports whether c can send a FIN, or has unsent data that fits in the peer's receive buffer.
func (c *conn) hasWork() bool {
	if c.unsent == 0 {
		return c.closed
	}
	if c.stream.Len()-c.unsent < receiveBuffer {
		return true
	}

	// Between hosts, do not count in-flight bytes against the receive buffer, so that high latency does not limit
	// throughput.
	isLoopback := c.process.host == c.peer.process.host
	return !isLoopback && !hasPassed(c.sent[0].arrival)
}

// awaitPath blocks while the peer is unreachable. After keepaliveTimeout, it fails the connection with ETIMEDOUT.
func (c *conn) awaitPath() {
	deadline := time.Now().Add(keepaliveTimeout)
	for !c.gone && (c.dropped || !c.network.isOpen(c.process.host, c.peer.process.host)) {
		if hasPassed(deadline) {
			c.fail(syscall.ETIMEDOUT)
			return
		}
		c.network.wait(c.network.pathsChanged, c.sendable.next(), deadline)
	}
}

// awaitReset blocks until the peer's reset and all earlier data have arrived, so that reads and writes start failing
// together. If writes failed first, gRPC would retry them in a busy loop.
func (c *conn) awaitReset() {
	arrival := later(time.Now().Add(c.delay()), c.readEnd)
	for _, s := range c.peer.sent {
		arrival = later(arrival, s.arrival)
	}
	c.sleepUntil(arrival)
}

// sleepUntil blocks until t or until the connection is discarded.
func (c *conn) sleepUntil(t time.Time) {
	for !c.gone && !hasPassed(t) {
		c.network.wait(c.sendable.next(), nil, t)
	}
}

func (c *conn) sendSegment() {
	from, to := c.process.host, c.peer.process.host
	size := min(c.unsent, from.segmentBytes(to))
	done := from.transmit(to, size)
	c.sent = append(c.sent, segment{size, done.Add(from.delay(to))})
	c.unsent -= size

	c.writable.fire()
	if len(c.sent) == 1 {
		c.peer.readable.fire()
	}
	c.sleepUntil(done)
}

// endReading makes Read return err once the delay has passed and all in-flight data has been read. Only the first call
// has an effect.
func (c *conn) endReading(err error, delay time.Duration) {
	if c.readErr == nil {
		c.readErr = err
		c.readEnd = time.Now().Add(delay)
		c.readable.fire()
	}
}

// fail terminates the local end of the connection without notifying the peer.
func (c *conn) fail(errno syscall.Errno) {
	c.endReading(c.opError("read", os.NewSyscallError("read", errno)), 0)
	c.forget()
}

func (c *conn) forget() {
	c.gone = true
	delete(c.process.sockets, c)
	c.wakeAll()
}

// abort closes the connection and discards unsent data. The peer receives a reset if it is reachable.
func (c *conn) abort() {
	c.closed = true
	c.forget()
	c.peer.sendable.fire()
}

func (c *conn) wakeAll() {
	c.readable.fire()
	c.writable.fire()
	c.sendable.fire()
}

func (c *conn) Read(b []byte) (int, error) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()

	if len(b) == 0 {
		return 0, c.checkRead()
	}
	if err := c.awaitBytes(); err != nil {
		return 0, err
	}
	return c.peer.deliver(b), nil
}

// AwaitReadable blocks until bytes have arrived or reading has failed, like poll on a socket. It lets a reader wait
// without holding a buffer.
func (c *conn) AwaitReadable() {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	_ = c.awaitBytes() // the next Read reports any error
}

// checkRead returns an error if the connection is closed or its read deadline has passed.
func (c *conn) checkRead() error {
	switch {
	case c.closed:
		return c.opError("read", net.ErrClosed)
	case hasPassed(c.readDeadline):
		return c.opError("read", os.ErrDeadlineExceeded)
	}
	return nil
}

// awaitBytes blocks until data arrives, or returns the error that Read should report.
func (c *conn) awaitBytes() error {
	for {
		if err := c.checkRead(); err != nil {
			return err
		}

		next := c.readEnd
		if len(c.peer.sent) > 0 {
			next = c.peer.sent[0].arrival
			if hasPassed(next) {
				return nil
			}
		} else if hasPassed(c.readEnd) {
			return c.readErr
		}
		c.network.wait(c.readable.next(), nil, earlier(next, c.readDeadline))
	}
}

// deliver copies the segments that have arrived at the peer into b, and returns the number of bytes copied.
func (c *conn) deliver(b []byte) (n int) {
	for len(c.sent) > 0 && n < len(b) && hasPassed(c.sent[0].arrival) {
		part := min(c.sent[0].bytes, len(b)-n)
		n += copy(b[n:], c.stream.Next(part))
		c.sent[0].bytes -= part
		if c.sent[0].bytes == 0 {
			c.sent = c.sent[1:]
		}
	}

	if c.stream.Len() == 0 {
		streams.Put(c.stream)
		c.stream = nil
	}
	c.wakeIfBlocked()
	return n
}

// wakeIfBlocked wakes the send goroutine if it may be waiting for the peer to read.
func (c *conn) wakeIfBlocked() {
	if c.unsent > 0 {
		c.sendable.fire()
	}
}

func (c *conn) Write(b []byte) (written int, err error) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()

	for c.writing {
		c.network.wait(c.writable.next(), nil, time.Time{})
	}
	c.writing = true
	defer func() {
		c.writing = false
		c.writable.fire()
	}()

	for {
		switch {
		case c.closed:
			return written, c.opError("write", net.ErrClosed)
		case c.gone:
			return written, c.opError("write", os.NewSyscallError("write", syscall.EPIPE))
		case hasPassed(c.writeDeadline):
			return written, c.opError("write", os.ErrDeadlineExceeded)
		}

		part := min(len(b)-written, sendBuffer-c.unsent)
		if c.stream == nil {
			c.stream = streams.Get().(*bytes.Buffer)
		}
		c.stream.Write(b[written : written+part])
		c.unsent += part
		written += part
		c.sendable.fire()

		if written == len(b) {
			return written, nil
		}
		c.network.wait(c.writable.next(), nil, c.writeDeadline)
	}
}

func (c *conn) Close() error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	if c.closed {
		return c.opError("close", net.ErrClosed)
	}

	c.closed = true
	c.wakeAll()
	if c.unsent > 0 && c.peer.closed {
		c.abort() // the peer will never read the unsent data
	}
	return nil
}

func (c *conn) LocalAddr() net.Addr  { return c.at.streamAddr() }
func (c *conn) RemoteAddr() net.Addr { return c.peer.at.streamAddr() }

func (c *conn) SetDeadline(t time.Time) error {
	_ = c.SetReadDeadline(t) // never fails
	return c.SetWriteDeadline(t)
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.readDeadline = t
	c.readable.fire()
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.writeDeadline = t
	c.writable.fire()
	return nil
}

func (c *conn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: c.LocalAddr().Network(), Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: err}
}
