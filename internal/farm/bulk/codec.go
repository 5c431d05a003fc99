// Package bulk transfers large gRPC messages without copying their payload.
//
// On the wire, a [Message] is an ordinary protobuf message that ends in a bytes field numbered 15. The standard codec
// would copy that field twice on each side; [Codec] passes it by reference. [Pool] and [FramePool] supply the buffers.
// Start reading at [Codec.Marshal].
//
// A Codec is safe for concurrent use; a Message is not.
package bulk

import (
	"fmt"
	"io"
	"os"

	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/proto" // registers the codec that this one falls back to
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// dataField is the protobuf field number of a Message's payload.
const dataField = 15

// MaxMessage is the default size limit for peer messages, in bytes. It is large enough for a piece and its header.
const MaxMessage = 5 << 20

// These constants are the typical size and the default size limit of an encoded Message.Head, in bytes.
const (
	typicalHeadSize = 512
	maxHeadSize     = 4 << 10
)

// A Message is a protobuf message whose last field is a bytes payload. Codec passes the payload by reference. The wire
// format is standard protobuf.
type Message struct {
	Head proto.Message   // all other fields
	Data mem.BufferSlice // payload, freed by the receiver
	Max  int             // size limit in bytes for a received Head; 0 means 4 KiB

	// File is used instead of Data in messages sent on a lane (a dedicated data connection). Marshal encodes only
	// File.Size. The lane sends the file's contents and then calls File.Close.
	File *Section
}

// A Section is the next Size bytes of a file.
type Section struct {
	File  *os.File
	Size  int64
	Close func()
}

// Free returns the Data buffers to their pool and clears Data.
func (b *Message) Free() {
	b.Data.Free()
	b.Data = nil
}

// A Codec extends gRPC's proto codec with zero-copy encoding of Messages.
type Codec struct{ plain encoding.CodecV2 }

// NewCodec returns a Codec. The server and its clients must both use it.
func NewCodec() Codec { return Codec{encoding.GetCodecV2("proto")} }

// Name returns "proto", because the wire format matches gRPC's standard codec.
func (c Codec) Name() string { return "proto" }

// Marshal encodes v. If v is a *Message, its Data is not copied. Other values are passed to gRPC's standard codec.
func (c Codec) Marshal(v any) (mem.BufferSlice, error) {
	b, ok := v.(*Message)
	if !ok {
		return c.plain.Marshal(v)
	}

	head, err := proto.Marshal(b.Head)
	if err != nil {
		return nil, fmt.Errorf("marshal message header: %w", err)
	}

	n := int64(b.Data.Len())
	if b.File != nil {
		n = b.File.Size
	}
	if n > 0 {
		head = protowire.AppendTag(head, dataField, protowire.BytesType)
		head = protowire.AppendVarint(head, uint64(n))
	}

	out := make(mem.BufferSlice, 0, len(b.Data)+1)
	out = append(out, mem.SliceBuffer(head))
	return append(out, b.Data...), nil
}

// Unmarshal decodes data into v. If v is a *Message, its Data refers to the received buffers instead of a copy. Other
// values are passed to gRPC's standard codec.
func (c Codec) Unmarshal(data mem.BufferSlice, v any) error {
	b, ok := v.(*Message)
	if !ok {
		return c.plain.Unmarshal(data, v)
	}

	head, size, skip, err := cutHead(data, b.Max)
	if err != nil {
		return err
	}
	if err := proto.Unmarshal(head, b.Head); err != nil {
		return fmt.Errorf("unmarshal message header: %w", err)
	}

	if data.Len()-skip != size {
		return fmt.Errorf("message declares %d bytes of data, but contains %d bytes", size, data.Len()-skip)
	}
	b.Data = skipBytes(data, skip)
	return nil
}

// cutHead splits an encoded Message, returning its header and the payload's size and offset. limit is the maximum
// header size in bytes; 0 means maxHeadSize.
func cutHead(data mem.BufferSlice, limit int) (head []byte, size, skip int, err error) {
	if limit == 0 {
		limit = maxHeadSize
	}
	for n := min(typicalHeadSize, limit); ; n = limit {
		head, size, skip, err = parseHead(data, n)
		if err == nil || n == limit || n >= data.Len() {
			return head, size, skip, err
		}
	}
}

// parseHead implements cutHead by reading at most limit bytes. It fails if the header is longer.
func parseHead(data mem.BufferSlice, limit int) (head []byte, size, skip int, err error) {
	front := make([]byte, min(limit, data.Len()))
	r := data.Reader()
	defer func() { _ = r.Close() }()
	if _, err := io.ReadFull(r, front); err != nil {
		return nil, 0, 0, fmt.Errorf("read message header: %w", err)
	}

	for at := 0; at < len(front); {
		number, kind, n := protowire.ConsumeTag(front[at:])
		if n < 0 {
			return nil, 0, 0, fmt.Errorf("parse message header: %w", protowire.ParseError(n))
		}

		if number == dataField && kind == protowire.BytesType {
			length, m := protowire.ConsumeVarint(front[at+n:])
			if m < 0 || length > uint64(data.Len()) {
				return nil, 0, 0, fmt.Errorf("the message header contains an invalid data length")
			}
			return front[:at], int(length), at + n + m, nil
		}

		m := protowire.ConsumeFieldValue(number, kind, front[at+n:])
		if m < 0 {
			return nil, 0, 0, fmt.Errorf("parse message header: %w", protowire.ParseError(m))
		}
		at += n + m
	}

	if len(front) < data.Len() {
		return nil, 0, 0, fmt.Errorf("message header exceeds the limit of %d bytes", limit)
	}
	return front, 0, data.Len(), nil
}

// skipBytes returns data with the given number of leading bytes removed. The caller must free both data and the result.
func skipBytes(data mem.BufferSlice, skip int) mem.BufferSlice {
	var out mem.BufferSlice
	for _, b := range data {
		n := b.Len()
		if skip < n {
			out = append(out, b.Slice(skip, n))
		}
		skip = max(0, skip-n)
	}
	return out
}
