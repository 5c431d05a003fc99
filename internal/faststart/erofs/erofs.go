// Package erofs writes EROFS read-only file system images, with LZ4 compression and hard links.
//
// Start with [NewWriter]. A [Writer] stores file content as it arrives, while the caller builds an [Inode] tree.
// [Writer.Finish] then appends that tree. The output is deterministic and uses only features available in Linux 5.15:
// extended inodes, inline data, inline extended attributes, and big physical clusters with full indexes. The format is
// defined in the kernel's fs/erofs/erofs_fs.h.
//
// A Writer is not safe for concurrent use. The caller must validate file names.
package erofs

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"
	"time"

	"github.com/pierrec/lz4/v4"
)

// The file types in Inode.Mode, as in stat(2).
const (
	TypeMask    = 0o170000
	TypeFIFO    = 0o010000
	TypeChar    = 0o020000
	TypeDir     = 0o040000
	TypeBlock   = 0o060000
	TypeRegular = 0o100000
	TypeSymlink = 0o120000
)

const (
	blockBits = 12
	blockSize = 1 << blockBits
	// extentSize is the unit of compression. The kernel decompresses a whole extent to read a single page.
	extentSize      = 128 << 10
	blocksPerExtent = extentSize / blockSize
)

// ErrTooLarge is returned when an image exceeds the Writer's size limit.
var ErrTooLarge = errors.New("the file system image is too large")

var le = binary.LittleEndian

// An Inode is a file of any type. An Inode that is not a directory may have several names, which are hard links.
type Inode struct {
	Mode     uint16 // type and permissions
	UID, GID uint32
	ModTime  time.Time
	// Xattrs holds the extended attributes. Names must begin with "user.", "trusted." or "security.". Names are limited
	// to 255 bytes, and values to 65,535.
	Xattrs       map[string]string
	Major, Minor uint32            // device numbers; below 2^12 and 2^20 respectively
	Content      Content           // regular file data or symlink target
	Children     map[string]*Inode // directory entries, excluding . and ..
}

// Content records where a Writer has stored the bytes of a file. The zero Content is empty.
type Content struct {
	size       int64
	scratchAt  int64   // the offset in the scratch file, if size is below blockSize
	firstBlock uint32  // the first data block, for larger files
	extents    []uint8 // stored size of each extent, in blocks; nil if none is compressed
}

// A File receives a Writer's output, starting at offset 0. It is usually an *os.File.
type File interface {
	io.Writer
	io.ReaderAt
	io.WriterAt
}

// A Writer writes one image.
type Writer struct {
	image, scratch         File
	imageBuf, scratchBuf   *bufio.Writer
	imageSize, scratchSize int64
	maxBytes               int64
	compressor             lz4.Compressor
	raw, compressed, zeros []byte
}

// NewWriter returns a Writer that writes to image and buffers small files in scratch until Finish. Both files must be
// empty. The Writer's methods return ErrTooLarge if the combined size would exceed maxBytes.
func NewWriter(image, scratch File, maxBytes int64) *Writer {
	const bufferSize = 1 << 20
	w := &Writer{
		image:      image,
		imageBuf:   bufio.NewWriterSize(image, bufferSize),
		scratch:    scratch,
		scratchBuf: bufio.NewWriterSize(scratch, bufferSize),
		maxBytes:   min(maxBytes, blockSize<<31), // block numbers have 32 bits
		raw:        make([]byte, extentSize),
		compressed: make([]byte, lz4.CompressBlockBound(extentSize)),
		zeros:      make([]byte, blockSize),
	}

	_, _ = w.imageBuf.Write(w.zeros) // reserve the superblock; buffered, so it cannot fail
	w.imageSize = blockSize
	return w
}

// WriteContent reads size bytes from r, and stores them as the content of one file.
func (w *Writer) WriteContent(r io.Reader, size int64) (Content, error) {
	if size < blockSize {
		return w.writeSmall(r, size)
	}

	c := Content{size: size, firstBlock: w.nextBlock()}
	for left := size; left > 0; left -= extentSize {
		raw := w.raw[:min(left, extentSize)]
		if _, err := io.ReadFull(r, raw); err != nil {
			return Content{}, err
		}

		blocks, err := w.writeExtent(raw)
		if err != nil {
			return Content{}, err
		}
		c.extents = append(c.extents, uint8(blocks))
	}

	if int64(w.nextBlock()-c.firstBlock) == blocksFor(size) {
		c.extents = nil // nothing was compressed, and reads are faster without an index
	}
	return c, nil
}

// writeSmall buffers a small file in the scratch file, so that Finish can store it inline.
func (w *Writer) writeSmall(r io.Reader, size int64) (Content, error) {
	c := Content{size: size, scratchAt: w.scratchSize}
	if _, err := io.ReadFull(r, w.raw[:size]); err != nil {
		return Content{}, err
	}
	if w.scratchSize += size; w.imageSize+w.scratchSize > w.maxBytes {
		return Content{}, ErrTooLarge
	}
	_, err := w.scratchBuf.Write(w.raw[:size])
	return c, err
}

// writeExtent writes raw, compressing it if that saves at least one block. It returns the number of blocks written.
func (w *Writer) writeExtent(raw []byte) (blocks int64, err error) {
	n, err := w.compressor.CompressBlock(raw, w.compressed)
	if err != nil {
		return 0, err
	}

	blocks, rawBlocks := blocksFor(int64(n)), blocksFor(int64(len(raw)))
	if blocks >= rawBlocks {
		return rawBlocks, w.writeBlocks(raw)
	}

	// Put the zero padding before the data. The kernel skips leading zeros, since LZ4 data never starts with a zero
	// byte.
	return blocks, w.write(w.zeros[:blocks*blockSize-int64(n)], w.compressed[:n])
}

// writeBlocks writes data, zero-padded to a block boundary.
func (w *Writer) writeBlocks(data []byte) error {
	size := int64(len(data))
	return w.write(data, w.zeros[:alignUp(size, blockSize)-size])
}

func (w *Writer) write(parts ...[]byte) error {
	for _, part := range parts {
		if w.imageSize += int64(len(part)); w.imageSize+w.scratchSize > w.maxBytes {
			return ErrTooLarge
		}
		if _, err := w.imageBuf.Write(part); err != nil {
			return err
		}
	}
	return nil
}

func (w *Writer) nextBlock() uint32 { return uint32(w.imageSize / blockSize) }

func blocksFor(size int64) int64 { return alignUp(size, blockSize) / blockSize }

func alignUp(n, unit int64) int64 { return (n + unit - 1) / unit * unit }
