// Package lane implements gRPC over lanes: dedicated connections that carry one unary call at a time (ADR 44).
//
// grpc-go splits messages into 16 KiB frames and passes them between goroutines. On a lane, the calling goroutine
// writes each message as a single HTTP/2 frame and reads directly into its buffer. [Client] and [Server] both
// interoperate with grpc-go, but do not support metadata, compression or padding. Start reading at [Client.Invoke].
//
// TLS and peer management are left to the caller. A Client is not safe for concurrent use.
package lane

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// CallTimeout is the timeout for one call, on both the client and the server. Lanes have no keepalives, so use them
// only on links that can transfer a message well within this time.
const CallTimeout = 15 * time.Second

const (
	// streamWindow is a call's flow control window and the maximum DATA frame size. It exceeds the largest message.
	streamWindow = 8 << 20
	connWindow   = 1 << 30
	// HTTP/2 default settings (RFC 9113, section 6.5.2). defaultFrame is also the size limit for non-DATA frames.
	defaultWindow, defaultFrame, defaultTable = 1<<16 - 1, 16 << 10, 4 << 10
	frameHeaderBytes                          = 9
)

// A conn is one end of an HTTP/2 connection with at most one open stream. Read returns that stream's payload.
type conn struct {
	socket  net.Conn
	in      *bufio.Reader // small, so that large reads bypass it
	out     bytes.Buffer  // frames queued for flush
	framer  *http2.Framer // uses the in and out buffers
	fields  bytes.Buffer
	encoder *hpack.Encoder // writes to the fields buffer

	peerFrame, peerWindow int64 // from the peer's settings
	sendWindow            int64 // remaining connection send window, in bytes
	unacked               int64 // bytes of DATA since the last WINDOW_UPDATE

	call stream
}

// A stream is the state of the current call.
type stream struct {
	id         uint32 // 0 while a server waits for a call
	sendWindow int64  // remaining stream send window, in bytes
	unread     int    // bytes left in the current DATA frame
	isEnded    bool   // END_STREAM was received

	path, code, message string // from the headers and trailers
}

func newConn(socket net.Conn) *conn {
	c := &conn{
		socket:     socket,
		in:         bufio.NewReader(socket),
		peerFrame:  defaultFrame,
		peerWindow: defaultWindow,
		sendWindow: defaultWindow,
	}

	c.encoder = hpack.NewEncoder(&c.fields)
	c.framer = http2.NewFramer(&c.out, c.in)
	c.framer.ReadMetaHeaders = hpack.NewDecoder(defaultTable, nil)
	c.framer.MaxHeaderListSize = defaultFrame
	c.framer.SetMaxReadFrameSize(defaultFrame)
	return c
}

func (c *conn) sendSettings() error {
	return errors.Join(
		c.framer.WriteSettings(
			http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 1},
			http2.Setting{ID: http2.SettingInitialWindowSize, Val: streamWindow},
			http2.Setting{ID: http2.SettingMaxFrameSize, Val: streamWindow},
		),
		c.framer.WriteWindowUpdate(0, connWindow),
		c.flush(),
	)
}

func (c *conn) flush() error {
	if c.out.Len() == 0 {
		return nil
	}
	_, err := c.out.WriteTo(c.socket)
	return err
}

// writeHeaders queues a HEADERS frame for the current call. pairs holds alternating header names and values.
func (c *conn) writeHeaders(endsStream bool, pairs ...string) error {
	c.fields.Reset()
	for i := 0; i < len(pairs); i += 2 {
		_ = c.encoder.WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1]}) // a bytes.Buffer never fails
	}

	return c.framer.WriteHeaders(http2.HeadersFrameParam{
		StreamID:      c.call.id,
		BlockFragment: c.fields.Bytes(),
		EndStream:     endsStream,
		EndHeaders:    true,
	})
}

// Read implements io.Reader. It returns io.EOF when the peer has ended the stream.
func (c *conn) Read(p []byte) (int, error) {
	for c.call.unread == 0 {
		if c.call.isEnded {
			return 0, io.EOF
		}
		if err := c.readFrame(); err != nil {
			return 0, noEOF(err)
		}
	}

	n, err := c.in.Read(p[:min(len(p), c.call.unread)])
	c.call.unread -= n
	return n, noEOF(err)
}

// noEOF converts io.EOF to io.ErrUnexpectedEOF, to distinguish a closed connection from the end of a stream.
func noEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// readFrame flushes queued frames, then reads and processes one frame. It leaves a DATA frame's payload unread.
func (c *conn) readFrame() error {
	if err := c.flush(); err != nil {
		return err
	}

	header, err := c.in.Peek(frameHeaderBytes)
	if err != nil {
		return err
	}
	if http2.FrameType(header[3]) == http2.FrameData {
		return c.beginData()
	}

	frame, err := c.framer.ReadFrame()
	if err != nil {
		return err
	}

	switch f := frame.(type) {
	case *http2.MetaHeadersFrame:
		return c.applyHeaders(f)
	case *http2.SettingsFrame:
		return c.applySettings(f)
	case *http2.WindowUpdateFrame:
		if f.StreamID == 0 {
			c.sendWindow += int64(f.Increment)
		} else if f.StreamID == c.call.id {
			c.call.sendWindow += int64(f.Increment)
		}
	case *http2.PingFrame:
		if !f.IsAck() {
			return c.framer.WritePing(true, f.Data)
		}
	case *http2.RSTStreamFrame:
		if f.StreamID == c.call.id {
			return fmt.Errorf("stream reset by the peer: %v", f.ErrCode)
		}
	case *http2.GoAwayFrame:
		return fmt.Errorf("connection closed by the peer: %v", f.ErrCode)
	}
	return nil
}

func (c *conn) beginData() error {
	h, err := http2.ReadFrameHeader(c.in)
	if err != nil {
		return err
	}

	isOpen := c.call.id != 0 && h.StreamID == c.call.id && !c.call.isEnded
	if !isOpen || h.Flags.Has(http2.FlagDataPadded) {
		return fmt.Errorf("unexpected frame %v", h)
	}

	c.call.unread = int(h.Length)
	c.call.isEnded = h.Flags.Has(http2.FlagDataEndStream)
	if c.unacked += int64(h.Length); c.unacked < connWindow/2 {
		return nil
	}

	defer func() { c.unacked = 0 }()
	return c.framer.WriteWindowUpdate(0, uint32(c.unacked))
}

func (c *conn) applyHeaders(f *http2.MetaHeadersFrame) error {
	if c.call.id == 0 {
		c.call = stream{id: f.StreamID, sendWindow: c.peerWindow}
	}
	if f.StreamID != c.call.id || c.call.isEnded {
		return fmt.Errorf("unexpected frame %v", f.FrameHeader)
	}

	c.call.isEnded = f.StreamEnded()
	for _, field := range f.Fields {
		switch field.Name {
		case ":path":
			c.call.path = field.Value
		case "grpc-status":
			c.call.code = field.Value
		case "grpc-message":
			c.call.message = field.Value
		}
	}
	return nil
}

func (c *conn) applySettings(f *http2.SettingsFrame) error {
	if f.IsAck() {
		return nil
	}

	err := f.ForeachSetting(func(s http2.Setting) error {
		switch value := int64(s.Val); s.ID {
		case http2.SettingMaxFrameSize:
			c.peerFrame = value
		case http2.SettingInitialWindowSize:
			c.call.sendWindow += value - c.peerWindow
			c.peerWindow = value
		case http2.SettingHeaderTableSize:
			c.encoder.SetMaxDynamicTableSize(s.Val)
		}
		return s.Valid()
	})

	return errors.Join(err, c.framer.WriteSettingsAck())
}

// beginFrame queues the header of the next DATA frame, given the number of bytes left to send, and returns the frame's
// payload length. It blocks while the send window is exhausted. If endsStream is set, the final frame carries
// END_STREAM.
func (c *conn) beginFrame(left int64, endsStream bool) (int64, error) {
	for min(c.sendWindow, c.call.sendWindow) <= 0 {
		if err := c.readFrame(); err != nil {
			return 0, err
		}
		if isAnswered := c.call.unread > 0 || c.call.code != ""; isAnswered {
			return 0, errors.New("received a response before the request was fully sent")
		}
	}

	n := min(left, c.sendWindow, c.call.sendWindow, c.peerFrame)
	c.sendWindow -= n
	c.call.sendWindow -= n

	var flags http2.Flags
	if endsStream && n == left {
		flags = http2.FlagDataEndStream
	}
	c.out.Write([]byte{byte(n >> 16), byte(n >> 8), byte(n), byte(http2.FrameData), byte(flags)})
	c.out.Write(binary.BigEndian.AppendUint32(c.out.AvailableBuffer(), c.call.id))
	return n, nil
}
