package gossip

import (
	"encoding/binary"

	"github.com/hashicorp/go-msgpack/v2/codec"
)

// Types of memberlist's messages: the first byte after decryption.
const (
	suspectMessage    = 3
	aliveMessage      = 4
	deadMessage       = 5
	exchangeMessage   = 6 // a header, the sender's list of members, and its LocalState
	compoundMessage   = 7 // a count, a length of two bytes for each part, and the parts
	userMessage       = 8
	compressedMessage = 9
	checksumMessage   = 12 // a checksum of four bytes, and another message
)

// Limits of an encoded entry or message about one member.
const (
	minMemberBytes = 40 // in an exchange; the names of its fields alone have 42
	// maxMemberBytes leaves room for the longest ID and metadata. memberlist passes each message on, and keeps one for good
	// that fits into no packet.
	maxMemberBytes = 1024
)

// exchangeEntry is one member in an exchange. It has memberlist's fields in the same order, so both decode the same bytes.
type exchangeEntry struct {
	Name        string
	Addr        []byte
	Port        uint16
	Meta        []byte
	Incarnation uint32
	State       int
	Vsn         []byte
}

// isBounded reports whether memberlist needs memory only in proportion to the length of a decrypted message. Without this
// check, 13 bytes can make memberlist v0.7.0 allocate 112 MiB.
func isBounded(message []byte) bool {
	if len(message) > 5 && message[0] == checksumMessage {
		message = message[5:]
	}
	if len(message) > 0 && message[0] == compoundMessage {
		return hasBoundedParts(message[1:])
	}
	return isBoundedPart(message)
}

// isBoundedPart is isBounded for a message that contains no others. It returns false for compressed, nested and user
// messages, which nodes never send.
func isBoundedPart(message []byte) bool {
	if len(message) == 0 {
		return false
	}
	body := message[1:]
	switch message[0] {
	case compressedMessage, userMessage, compoundMessage, checksumMessage:
		return false
	case suspectMessage, aliveMessage, deadMessage:
		return len(body) <= maxMemberBytes
	case exchangeMessage:
		return isBoundedExchange(body)
	}
	return true
}

// isBoundedExchange reports whether the body of an exchange contains as much as it announces, and no entry longer than
// maxMemberBytes.
func isBoundedExchange(body []byte) bool {
	decoder := codec.NewDecoderBytes(body, new(codec.MsgpackHandle))
	var header struct{ Nodes, UserStateLen int }
	if decoder.Decode(&header) != nil || header.Nodes > len(body)/minMemberBytes || header.UserStateLen > len(body) {
		return false
	}
	for range header.Nodes {
		start := decoder.NumBytesRead()
		if decoder.Decode(new(exchangeEntry)) != nil || decoder.NumBytesRead()-start > maxMemberBytes {
			return false
		}
	}
	return true
}

// hasBoundedParts reports whether the body of a compound message is complete, and isBoundedPart accepts all of its parts.
func hasBoundedParts(body []byte) bool {
	if len(body) == 0 || len(body) < 1+2*int(body[0]) {
		return false
	}
	end := 1 + 2*int(body[0])
	for lengths, parts := body[1:end], body[end:]; len(lengths) > 0; lengths = lengths[2:] {
		n := int(binary.BigEndian.Uint16(lengths))
		if n > len(parts) || !isBoundedPart(parts[:n]) {
			return false
		}
		parts = parts[n:]
	}
	return true
}
