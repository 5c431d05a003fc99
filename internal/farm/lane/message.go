package lane

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/farm/bulk"
)

const (
	// prefixBytes is the size of the gRPC message prefix: a compression flag and a length.
	prefixBytes = 5
	// smallBytes is the size up to which copying data is cheaper than making an extra system call or using a pooled
	// buffer.
	smallBytes = 4 << 10
)

// writeMessage sends a proto message or a *bulk.Message. It frees a *bulk.Message after use. Data may remain buffered
// until the next flush.
func (c *conn) writeMessage(message any, endsStream bool) error {
	w := &frameWriter{conn: c, endsStream: endsStream}
	var file *bulk.Section
	if m, ok := message.(*bulk.Message); ok && m.File != nil {
		file = m.File
		w.left = m.File.Size
		defer file.Close()
	}

	parts, err := bulk.NewCodec().Marshal(message)
	if err != nil {
		return err
	}
	defer parts.Free()

	w.left += int64(parts.Len())
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(w.left))
	w.left += prefixBytes
	err = w.writeBytes(prefix)
	for _, part := range parts {
		if err == nil {
			err = w.writeBytes(part.ReadOnlyData())
		}
	}
	if err != nil || file == nil {
		return err
	}

	return w.write(file.Size, func(n int64) error {
		if err := c.flush(); err != nil {
			return err
		}
		_, err := io.CopyN(c.socket, file.File, n) // uses sendfile if the socket is an io.ReaderFrom
		return err
	})
}

// A frameWriter splits one message into HTTP/2 DATA frames, using the largest frames that the peer allows.
type frameWriter struct {
	*conn
	endsStream bool
	left       int64 // bytes left in the message
	inFrame    int64 // bytes left in the current frame
}

// write writes the next size bytes of the message, calling send once per frame.
func (w *frameWriter) write(size int64, send func(n int64) error) (err error) {
	for size > 0 {
		if w.inFrame == 0 {
			if w.inFrame, err = w.beginFrame(w.left, w.endsStream); err != nil {
				return err
			}
		}

		n := min(size, w.inFrame)
		if err := send(n); err != nil {
			return err
		}

		size -= n
		w.inFrame -= n
		w.left -= n
	}
	return nil
}

func (w *frameWriter) writeBytes(data []byte) error {
	return w.write(int64(len(data)), func(n int64) error {
		part := data[:n]
		data = data[n:]
		if n <= smallBytes {
			w.out.Write(part)
			return nil
		}

		if err := w.flush(); err != nil {
			return err
		}
		_, err := w.socket.Write(part)
		return err
	})
}

// readMessage consumes the current stream and returns its single message, or nil if there is none. The caller must free
// the result.
func (c *conn) readMessage(buffers *bulk.Pool) (mem.BufferSlice, error) {
	var prefix [prefixBytes]byte
	if _, err := io.ReadFull(c, prefix[:]); errors.Is(err, io.EOF) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}

	size := int(binary.BigEndian.Uint32(prefix[1:]))
	if prefix[0] != 0 || size > bulk.MaxMessage {
		return nil, fmt.Errorf("message is too large or has unsupported flags (%d bytes, flags %d)", size, prefix[0])
	}

	var message mem.BufferSlice
	if size <= smallBytes {
		message = append(message, mem.SliceBuffer(make([]byte, size)))
	} else {
		message = append(message, mem.NewBuffer(buffers.Get(size), buffers))
	}

	_, err := io.ReadFull(c, message[0].ReadOnlyData())
	if err = noEOF(err); err == nil {
		err = c.expectEnd()
	}
	if err != nil {
		message.Free()
		return nil, err
	}

	return message, nil
}

func (c *conn) expectEnd() error {
	_, err := c.Read(make([]byte, 1))
	if errors.Is(err, io.EOF) {
		return nil
	}
	return errors.Join(errors.New("the stream did not end cleanly after the message"), err)
}
