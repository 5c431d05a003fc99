package disk

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"syscall"
)

// ErrNotStored reports that valid data could not be stored because the disk is full, broken or read-only, or because a
// size limit was reached.
var ErrNotStored = errors.New("blob could not be stored")

// Failed reports whether err means that the disk cannot be used at the moment: it is full, read-only or broken, access
// is denied, or this process has too many open files.
func Failed(err error) bool {
	for _, target := range []error{
		syscall.ENOSPC, syscall.EDQUOT, syscall.EIO, syscall.EROFS, syscall.EFBIG, syscall.ENODEV, syscall.ENXIO,
		ErrDamaged, syscall.ESTALE, syscall.EMFILE, syscall.ENFILE, syscall.EACCES, syscall.EPERM, io.ErrShortWrite,
	} {
		if errors.Is(err, target) {
			return true
		}
	}
	return false
}

// Full reports whether err means that the file system or the user's quota has no space left.
func Full(err error) bool { return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) }

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Checksum extends the CRC-32C sum, which is 0 for empty data, with the concatenation of parts.
func Checksum(sum uint32, parts ...[]byte) uint32 {
	for _, part := range parts {
		sum = crc32.Update(sum, castagnoli, part)
	}
	return sum
}

// AddChecksum returns data prefixed with its 4-byte CRC-32C.
func AddChecksum(data []byte) []byte {
	return append(binary.BigEndian.AppendUint32(nil, crc32.Checksum(data, castagnoli)), data...)
}

// VerifyChecksum strips the checksum that AddChecksum prepended, and reports whether it matches the data.
func VerifyChecksum(raw []byte) ([]byte, bool) {
	if len(raw) < 4 {
		return nil, false
	}
	return raw[4:], binary.BigEndian.Uint32(raw) == crc32.Checksum(raw[4:], castagnoli)
}

// AppendPart appends part to b with a 4-byte length prefix.
func AppendPart(b, part []byte) []byte {
	return append(binary.BigEndian.AppendUint32(b, uint32(len(part))), part...)
}

// CutPart decodes a part written by AppendPart and returns it with the rest of b. ok is false if b is too short.
func CutPart(b []byte) (part, rest []byte, ok bool) {
	if len(b) < 4 {
		return nil, nil, false
	}
	n := uint64(binary.BigEndian.Uint32(b))
	if uint64(len(b)) < 4+n {
		return nil, nil, false
	}
	return b[4 : 4+n], b[4+n:], true
}
