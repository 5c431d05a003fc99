package peers

import (
	"cmp"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"syscall"

	"github.com/pullonce/pullonce/internal/support/iolock"
)

const (
	// recordHeader is the size of a TLS record header in bytes. The last two bytes hold the payload length.
	recordHeader = 5
	// maxPlaintext is the maximum plaintext size of a record. recordOverhead covers the TLS 1.3 content type and tag.
	maxPlaintext, recordOverhead = 16 << 10, 17
	// readBytes is the maximum size of a socket read.
	readBytes = 256 << 10
	// batchBytes is the maximum size of a socket write: 16 full records.
	batchBytes = 16 * (recordHeader + maxPlaintext + recordOverhead)
)

// ioBuffers holds the buffer pools shared by all TLS connections. A connection borrows a buffer only during I/O.
type ioBuffers struct{ reads, writes bufferPool }

func newIOBuffers() *ioBuffers {
	return &ioBuffers{reads: bufferPool{size: readBytes}, writes: bufferPool{size: batchBytes}}
}

type bufferPool struct {
	size int
	pool sync.Pool
}

func (p *bufferPool) get() *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok {
		return b
	}
	b := make([]byte, p.size)
	return &b
}

func (p *bufferPool) put(b *[]byte) { p.pool.Put(b) }

// A recordConn buffers I/O between crypto/tls and the socket, so that one system call can transfer many TLS records.
// Read still returns at most one record, because crypto/tls would otherwise triple its per-connection buffer. Only one
// goroutine may read at a time.
type recordConn struct {
	net.Conn
	raw      syscall.RawConn // nil when the connection is not a socket
	buffers  *ioBuffers
	activity *readActivity // may be nil
	gotBytes bool          // the peer has sent something

	read      *[]byte // unread data is (*read)[r:w]; nil if empty
	r, w      int
	header    [recordHeader]byte // of the current record
	headerLen int                // header bytes already returned
	bodyLeft  int                // unread bytes in the current record

	writing  iolock.Mutex // held during writes to the socket, so that records stay in order
	expected int          // plaintext bytes remaining in the current large Write
	batch    *[]byte      // buffered records; nil if empty
	filled   int          // bytes used in batch
	broken   error        // sticky write error, since nothing may follow a partial record
}

func newRecordConn(c net.Conn, buffers *ioBuffers, a *readActivity) *recordConn {
	return &recordConn{Conn: c, raw: rawConnOf(c), buffers: buffers, activity: a}
}

// Read reads from at most one TLS record, blocking until data is available.
func (c *recordConn) Read(b []byte) (int, error) {
	if c.r == c.w {
		if err := c.fill(); err != nil {
			return 0, err
		}
	}

	have := (*c.read)[c.r:c.w]
	n := copy(b, have[:c.withinRecord(have, len(b))])
	c.r += n

	if c.r == c.w {
		c.buffers.reads.put(c.read)
		c.read = nil
		c.r = 0
		c.w = 0
	}
	return n, nil
}

// withinRecord returns how many of the buffered bytes Read may return, up to limit and without crossing a TLS record
// boundary. It marks those bytes as consumed.
func (c *recordConn) withinRecord(have []byte, limit int) int {
	have = have[:min(len(have), limit)]
	header := 0
	if c.bodyLeft == 0 {
		header = copy(c.header[c.headerLen:], have)
		c.headerLen += header
		if c.headerLen < recordHeader {
			return header
		}
		c.headerLen = 0
		c.bodyLeft = int(binary.BigEndian.Uint16(c.header[recordHeader-2:]))
	}

	n := min(c.bodyLeft, len(have)-header)
	c.bodyLeft -= n
	return header + n
}

// fill refills the read buffer, which must be empty. It acquires a buffer only once the socket is readable. If a read
// returns both data and an error, fill drops the error, because the next read will return it again.
func (c *recordConn) fill() error {
	var buf *[]byte
	var n int
	var err error
	if c.raw == nil {
		if simulated, ok := c.Conn.(interface{ AwaitReadable() }); ok {
			simulated.AwaitReadable()
		}
		buf = c.buffers.reads.get()
		n, err = c.Conn.Read(*buf)
	} else {
		buf, n, err = readReady(c.raw, c.buffers.reads.get, c.buffers.reads.put)
	}

	if n == 0 {
		if buf != nil {
			c.buffers.reads.put(buf)
		}
		return cmp.Or(err, io.ErrNoProgress)
	}

	c.read = buf
	c.r = 0
	c.w = n
	c.gotBytes = true
	c.activity.record(n)
	return nil
}

// expect announces that crypto/tls is about to write n bytes of plaintext, so that Write can batch the resulting
// records.
func (c *recordConn) expect(n int) {
	c.writing.Lock()
	defer c.writing.Unlock()
	c.expected += n
}

// Write sends one TLS record. If expect has announced a large write, Write buffers records until the last one arrives
// or the batch is full. After an error, all later writes return the same error.
func (c *recordConn) Write(record []byte) (int, error) {
	c.writing.Lock()
	defer c.writing.Unlock()

	if c.broken != nil {
		return 0, c.broken
	}

	// TLS alerts also reduce the expected byte count. This is harmless, because it only flushes the batch early.
	c.expected = max(0, c.expected-max(0, len(record)-recordHeader-recordOverhead))
	last := c.expected == 0
	if last && c.filled == 0 {
		n, err := c.Conn.Write(record)
		c.broken = err
		return n, err
	}

	if c.filled+len(record) > batchBytes {
		if err := c.send(); err != nil {
			return 0, err
		}
	}
	if c.batch == nil {
		c.batch = c.buffers.writes.get()
	}

	n := copy((*c.batch)[c.filled:], record)
	c.filled += n
	if n < len(record) { // cannot happen: a batch holds 16 records
		return n, io.ErrShortWrite
	}

	if last {
		return n, c.send()
	}
	return n, nil
}

// flush sends any buffered records. Call it after the write announced by expect.
func (c *recordConn) flush() error {
	c.writing.Lock()
	defer c.writing.Unlock()
	c.expected = 0
	return c.send()
}

// send writes the buffered TLS records to the socket. If it fails, all later writes fail too. The caller must hold
// c.writing.
func (c *recordConn) send() error {
	if c.filled == 0 {
		return c.broken
	}
	_, err := c.Conn.Write((*c.batch)[:c.filled])
	c.buffers.writes.put(c.batch)
	c.batch = nil
	c.filled = 0
	c.broken = err
	return err
}

// rawConnOf returns the socket of c, or nil if c is not a socket.
func rawConnOf(c net.Conn) syscall.RawConn {
	if s, ok := c.(syscall.Conn); ok {
		if raw, err := s.SyscallConn(); err == nil {
			return raw
		}
	}
	return nil
}

// readReady waits until the socket is readable, then reads into a buffer obtained from get. If the returned buffer is
// not nil, the caller must release it with put. readReady returns io.EOF if the peer has closed the connection.
func readReady(raw syscall.RawConn, get func() *[]byte, put func(*[]byte)) (buf *[]byte, n int, err error) {
	waited := raw.Read(func(fd uintptr) bool {
		buf = get()
		for {
			if n, err = syscall.Read(int(fd), *buf); err != syscall.EINTR { //nolint:errorlint // a plain errno
				break
			}
		}

		if err == syscall.EAGAIN { //nolint:errorlint // a plain errno
			put(buf)
			buf = nil
			return false
		}
		return true
	})

	switch {
	case waited != nil:
		n = 0
		err = waited
	case err == nil && n == 0:
		err = io.EOF
	}
	return buf, max(n, 0), err
}
