package puppets

import (
	"bytes"
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"io"
	"slices"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/memberlist"
)

// This file implements memberlist's wire format, which the library does not export. A message is a type byte followed
// by MessagePack.

const (
	pingType         = 0
	indirectPingType = 1
	ackType          = 2
	suspectType      = 3
	aliveType        = 4
	deadType         = 5
	pushPullType     = 6
	compoundType     = 7
	encryptedType    = 10
	checksumType     = 12

	encryptionVersion = 1
)

// A probe is a ping or its acknowledgement.
type probe struct {
	SeqNo uint32
	Node  string
}

// alive is the message that announces a member. It is also used to decode suspect and dead messages, which share its
// first two fields.
type alive struct {
	Incarnation uint32
	Node        string
	Addr        []byte
	Port        uint16
	Meta        []byte
	Vsn         []uint8
}

// A pushPullHeader starts a full state exchange. It is followed by one entry per member and then by the state of the
// memberlist delegate.
type pushPullHeader struct {
	Nodes, UserStateLen int
	Join                bool
}

type entry struct {
	Name        string
	Addr        []byte
	Port        uint16
	Meta        []byte
	Incarnation uint32
	State       memberlist.NodeStateType
	Vsn         []uint8
}

func (e entry) alive() alive { return alive{e.Incarnation, e.Name, e.Addr, e.Port, e.Meta, e.Vsn} }

func encode(messageType byte, values ...any) []byte {
	out := bytes.NewBuffer([]byte{messageType})
	encoder := codec.NewEncoder(out, &codec.MsgpackHandle{})
	for _, v := range values {
		encoder.MustEncode(v)
	}
	return out.Bytes()
}

func newDecoder(r io.Reader) *codec.Decoder { return codec.NewDecoder(r, &codec.MsgpackHandle{}) }

// split returns the messages of a decrypted packet. The packet is authenticated, so its length fields are trusted.
func split(packet []byte) [][]byte {
	switch packet[0] {
	case checksumType:
		return split(packet[5:])
	case compoundType:
		count := int(packet[1])
		lengths, rest := packet[2:], packet[2+2*count:]
		var messages [][]byte
		for i := range count {
			n := binary.BigEndian.Uint16(lengths[2*i:])
			messages = append(messages, split(rest[:n])...)
			rest = rest[n:]
		}
		return messages
	}
	return [][]byte{packet}
}

// A sealer encrypts and decrypts with the farm's gossip key.
type sealer struct{ aead cipher.AEAD }

func (s sealer) seal(plain, header []byte) []byte {
	return s.aead.Seal([]byte{encryptionVersion}, nil, plain, header)
}

func (s sealer) open(sealed, header []byte) ([]byte, error) {
	if len(sealed) == 0 {
		return nil, io.ErrUnexpectedEOF
	}
	return s.aead.Open(nil, nil, sealed[1:], header)
}

func (s sealer) write(w io.Writer, message []byte) error {
	header := binary.BigEndian.AppendUint32([]byte{encryptedType}, uint32(1+s.aead.Overhead()+len(message)))
	_, err := w.Write(slices.Concat(header, s.seal(message, header)))
	return err
}

func (s sealer) read(r io.Reader) ([]byte, error) {
	header := make([]byte, 5)
	if _, err := io.ReadFull(r, header); err != nil {
		return nil, err
	}
	if header[0] != encryptedType {
		return nil, errors.New("gossip message is not encrypted")
	}

	sealed, err := io.ReadAll(io.LimitReader(r, int64(binary.BigEndian.Uint32(header[1:]))))
	if err != nil {
		return nil, err
	}
	return s.open(sealed, header)
}
