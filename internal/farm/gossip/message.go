package gossip

import (
	"bytes"
	"encoding/binary"
)

// Types of memberlist's messages: the first byte after decryption.
const (
	exchangeMessage   = 6 // a header, the sender's list of members, and its LocalState
	compoundMessage   = 7 // a count, a length of two bytes for each part, and the parts
	userMessage       = 8
	compressedMessage = 9
	checksumMessage   = 12 // a checksum of four bytes, and another message
)

// minMemberBytes is the least length of one member in an exchange; the names of its fields alone have 42.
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
	case exchangeMessage:
		return isBoundedExchange(body)
	}
	_, ok := cutRecord(body, nil)
	return ok
}

// isBoundedExchange reports whether the body of an exchange contains as much as it announces, and cutRecord accepts its header
// and all of its members.
func isBoundedExchange(body []byte) bool {
	header := make(map[string]uint64)
	rest, ok := cutRecord(body, header)
	if !ok || header["Nodes"] > uint64(len(body)/minMemberBytes) || header["UserStateLen"] > uint64(len(body)) {
		return false
	}
	for range header["Nodes"] {
		if rest, ok = cutRecord(rest, nil); !ok {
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

// cutRecord returns the bytes after the MessagePack map at the start of b. It stores the map's numbers in numbers, unless that is
// nil. It returns false unless the map is like those of memberlist: up to 15 fields, each a number, a boolean, nil or a short text.
//
// The limits are for each field, so a message still passes after a node has encoded it again. The library's decoder cannot do
// this check: nested extensions overflow its stack.
func cutRecord(b []byte, numbers map[string]uint64) (rest []byte, ok bool) {
	if len(b) == 0 || b[0]&0xf0 != 0x80 {
		return nil, false
	}
	rest = b[1:]
	for range b[0] & 0x0f {
		var name []byte
		// The decoder can take a name with other bytes than letters for that of another field.
		if name, rest, ok = cutText(rest, maxTextBytes); !ok || bytes.ContainsFunc(name, isNoLetter) {
			return nil, false
		}
		if n, after, ok := cutNumber(rest); ok {
			if rest = after; numbers != nil {
				numbers[string(name)] = n
			}
			continue
		}
		limit := maxIDBytes
		if string(name) == "Meta" {
			limit = maxMetaBytes
		}
		if _, rest, ok = cutText(rest, limit); !ok {
			return nil, false
		}
	}
	return rest, true
}

func isNoLetter(r rune) bool { return (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') }

// cutNumber returns the MessagePack integer at the start of b, without a sign, and the bytes after it. Nil and booleans count
// as 0. It returns false for any other value.
func cutNumber(b []byte) (n uint64, rest []byte, ok bool) {
	switch {
	case len(b) == 0:
		return 0, nil, false
	case b[0] < 0x80: // positive fixint
		return uint64(b[0]), b[1:], true
	case b[0] == 0xc0, b[0] == 0xc2, b[0] == 0xc3: // nil, false, true
		return 0, b[1:], true
	case b[0] >= 0xcc && b[0] <= 0xd3: // uint 8 to uint 64, int 8 to int 64
		return cutBigEndian(b[1:], 1<<(b[0]&3))
	}
	return 0, nil, false
}

// cutText returns the MessagePack string at the start of b, and the bytes after it. memberlist also encodes byte slices as
// strings. It returns false for any other value, and for a string that is incomplete or longer than maxBytes.
func cutText(b []byte, maxBytes int) (text, rest []byte, ok bool) {
	var n uint64
	switch {
	case len(b) == 0:
	case b[0]&0xe0 == 0xa0: // fixstr
		n, rest, ok = uint64(b[0]&0x1f), b[1:], true
	case b[0] >= 0xd9 && b[0] <= 0xdb: // str 8 to str 32
		n, rest, ok = cutBigEndian(b[1:], 1<<(b[0]-0xd9))
	}
	if !ok || n > uint64(min(maxBytes, len(rest))) {
		return nil, nil, false
	}
	return rest[:n], rest[n:], true
}

// cutBigEndian returns the number in the first size bytes of b, and the bytes after it. It returns false when b is too short.
func cutBigEndian(b []byte, size int) (n uint64, rest []byte, ok bool) {
	if len(b) < size {
		return 0, nil, false
	}
	for _, digit := range b[:size] {
		n = n<<8 | uint64(digit)
	}
	return n, b[size:], true
}
