package gossip

import (
	"encoding/binary"

	"github.com/hashicorp/go-msgpack/v2/codec"
)

// Types of memberlist's messages: the first byte after decryption.
const (
	exchangeMessage   = 6 // a header, the sender's list of members, and its LocalState
	compoundMessage   = 7 // a count, a length of two bytes for each part, and the parts
	userMessage       = 8
	compressedMessage = 9
	checksumMessage   = 12 // a checksum of four bytes, and another message
)

// minMemberBytes is less than the size of any member in an exchange: the names of its fields alone have 42 bytes.
const minMemberBytes = 40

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

// isBoundedPart is isBounded for a message that contains no others. It returns false for an exchange that announces more
// than it contains. It also returns false for compressed, nested and user messages, which nodes never send.
func isBoundedPart(message []byte) bool {
	if len(message) == 0 {
		return false
	}
	body := message[1:]
	switch message[0] {
	case compressedMessage, userMessage, compoundMessage, checksumMessage:
		return false
	case exchangeMessage:
		var header struct{ Nodes, UserStateLen int }
		err := codec.NewDecoderBytes(body, new(codec.MsgpackHandle)).Decode(&header)
		return err == nil && header.Nodes <= len(body)/minMemberBytes && header.UserStateLen <= len(body)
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
