package erofs

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

const (
	slotSize   = 32 // inode number = offset in the metadata area / slotSize
	inodeSize  = 64
	direntSize = 12
)

// The data layouts of an inode.
const (
	layoutBlocks     = 0 // in consecutive blocks
	layoutCompressed = 1 // in extents; an index follows the inode
	layoutInline     = 2 // after the inode, in the same block
)

// A placedInode is an Inode together with its layout and location in the image.
type placedInode struct {
	*Inode
	parent     *placedInode // used only for directories
	hardLinks  uint32
	size       int64
	layout     uint16
	offset     int64 // in the metadata area
	firstBlock uint32
}

// A tree holds all inodes of an image.
type tree struct {
	order  []*placedInode // the root first; the children of a directory are adjacent
	placed map[*Inode]*placedInode
}

// Finish writes the directory tree at root and returns the image size in bytes. It does not sync the file.
func (w *Writer) Finish(root *Inode) (size int64, err error) {
	if err := w.scratchBuf.Flush(); err != nil {
		return 0, err
	}

	t := newTree(root)
	if err := t.place(); err != nil {
		return 0, err
	}

	if err := w.writeRemainingBlocks(t); err != nil {
		return 0, err
	}

	metadataBlock := w.nextBlock()
	if err := w.writeInodes(t); err != nil {
		return 0, err
	}
	if err := w.imageBuf.Flush(); err != nil {
		return 0, err
	}

	const superblockOffset = 1024
	_, err = w.image.WriteAt(t.superblock(metadataBlock, w.nextBlock()), superblockOffset)
	return w.imageSize, err
}

// newTree lists the inodes below root, and counts their hard links.
func newTree(root *Inode) tree {
	top := &placedInode{Inode: root, hardLinks: 2}
	top.parent = top
	t := tree{order: []*placedInode{top}, placed: map[*Inode]*placedInode{root: top}}

	for next := 0; next < len(t.order); next++ {
		dir := t.order[next]
		for _, name := range slices.Sorted(maps.Keys(dir.Children)) {
			child, known := t.placed[dir.Children[name]]
			if !known {
				child = &placedInode{Inode: dir.Children[name], parent: dir}
				t.order = append(t.order, child)
				t.placed[child.Inode] = child
			}

			child.hardLinks++
			if child.IsDir() {
				child.hardLinks++ // the child's "." entry
				dir.hardLinks++   // the child's ".." entry
			}
		}
	}

	return t
}

// IsDir reports whether i is a directory.
func (i *Inode) IsDir() bool { return i.Mode&TypeMask == TypeDir }

// place chooses the layout and the offset of each inode.
func (t tree) place() error {
	offset := int64(slotSize) // skip inode 0, which programs treat as a deleted file
	for _, i := range t.order {
		i.size = i.Content.size
		i.firstBlock = i.Content.firstBlock
		if i.IsDir() {
			i.size = int64(len(t.directory(i)))
		}

		xattrs, err := encodeXattrs(i.Xattrs)
		if err != nil {
			return err
		}

		head := inodeSize + int64(len(xattrs))
		tail := int64(0)
		switch {
		case i.Content.extents != nil:
			i.layout = layoutCompressed
			tail = alignUp(head, 8) - head + int64(len(i.Content.index()))
		case i.size > 0 && head+i.size <= blockSize:
			i.layout = layoutInline
			head += i.size
		}

		if offset%blockSize+head > blockSize {
			offset = alignUp(offset, blockSize)
		}
		i.offset = offset
		offset = alignUp(offset+head+tail, slotSize)
	}

	return nil
}

// writeRemainingBlocks writes the directories and small files that cannot be stored inline.
func (w *Writer) writeRemainingBlocks(t tree) error {
	for _, i := range t.order {
		hasBlocks := i.Content.size >= blockSize
		if i.layout != layoutBlocks || i.size == 0 || hasBlocks {
			continue
		}

		data, err := w.unwrittenData(t, i)
		if err != nil {
			return err
		}

		i.firstBlock = w.nextBlock()
		if err := w.writeBlocks(data); err != nil {
			return err
		}
	}
	return nil
}

// unwrittenData returns the data of a directory or small file. The result is valid until the next call.
func (w *Writer) unwrittenData(t tree, i *placedInode) ([]byte, error) {
	if i.IsDir() {
		return t.directory(i), nil
	}
	_, err := w.scratch.ReadAt(w.raw[:i.size], i.Content.scratchAt)
	return w.raw[:i.size], err
}

func (w *Writer) writeInodes(t tree) error {
	start := w.imageSize
	for serial, i := range t.order {
		record, err := i.encode(uint32(serial) + 1)
		if err != nil {
			return err
		}

		var data []byte
		switch i.layout {
		case layoutCompressed:
			record = padTo(record, 8)
			data = i.Content.index()
		case layoutInline:
			if data, err = w.unwrittenData(t, i); err != nil {
				return err
			}
		}

		gap := start + i.offset - w.imageSize
		if err := w.write(w.zeros[:gap], record, data); err != nil {
			return err
		}
	}

	return w.write(w.zeros[:alignUp(w.imageSize, blockSize)-w.imageSize])
}

// encode returns a struct erofs_inode_extended and the extended attributes that follow it.
func (i *placedInode) encode(serial uint32) ([]byte, error) {
	const extended = 1
	xattrs, err := encodeXattrs(i.Xattrs)
	if err != nil {
		return nil, err
	}

	b := make([]byte, inodeSize)
	le.PutUint16(b[0:], extended|i.layout<<1)
	if len(xattrs) > 0 {
		le.PutUint16(b[2:], uint16((len(xattrs)-xattrHeaderSize)/4+1))
	}
	le.PutUint16(b[4:], i.Mode)
	le.PutUint64(b[8:], uint64(i.size))

	switch kind := i.Mode & TypeMask; {
	case kind == TypeChar, kind == TypeBlock:
		le.PutUint32(b[16:], i.Minor&0xff|i.Major<<8|i.Minor&^0xff<<12) // new_encode_dev in Linux
	case i.layout == layoutCompressed:
		le.PutUint32(b[16:], i.Content.blocks())
	default:
		le.PutUint32(b[16:], i.firstBlock)
	}

	le.PutUint32(b[20:], serial)
	le.PutUint32(b[24:], i.UID)
	le.PutUint32(b[28:], i.GID)
	le.PutUint64(b[32:], uint64(i.ModTime.Unix()))
	le.PutUint32(b[40:], uint32(i.ModTime.Nanosecond()))
	le.PutUint32(b[44:], i.hardLinks)
	return append(b, xattrs...), nil
}

const xattrHeaderSize = 12

// xattrPrefixes maps the namespaces of extended attributes to their numbers on disk.
var xattrPrefixes = map[string]byte{"user": 1, "trusted": 4, "security": 6}

// encodeXattrs returns a struct erofs_xattr_ibody_header and its entries, or nil if xattrs is empty.
func encodeXattrs(xattrs map[string]string) ([]byte, error) {
	if len(xattrs) == 0 {
		return nil, nil
	}

	b := make([]byte, xattrHeaderSize)
	for _, name := range slices.Sorted(maps.Keys(xattrs)) {
		prefix, rest, _ := strings.Cut(name, ".")
		b = append(b, byte(len(rest)), xattrPrefixes[prefix])
		b = le.AppendUint16(b, uint16(len(xattrs[name])))
		b = padTo(append(b, rest+xattrs[name]...), 4)
	}

	if inodeSize+len(b) > blockSize { // ext4 has about the same limit
		return nil, fmt.Errorf("%w: a file's extended attributes (%d bytes) do not fit in one block",
			ErrTooLarge, len(b))
	}
	return b, nil
}

// direntTypes maps file types to their values in enum erofs_ftype.
var direntTypes = map[uint16]byte{TypeRegular: 1, TypeDir: 2, TypeChar: 3, TypeBlock: 4, TypeFIFO: 5, TypeSymlink: 7}

// directory encodes a directory. Each block holds an array of struct erofs_dirent followed by the names. Entries are
// sorted, because the kernel uses binary search.
func (t tree) directory(dir *placedInode) []byte {
	entries := map[string]*placedInode{".": dir, "..": dir.parent}
	for name, child := range dir.Children {
		entries[name] = t.placed[child]
	}

	var b []byte
	for names := slices.Sorted(maps.Keys(entries)); len(names) > 0; {
		count, used := 0, 0
		for count < len(names) && used+direntSize+len(names[count]) <= blockSize {
			used += direntSize + len(names[count])
			count++
		}

		b = padTo(b, blockSize)
		nameOffset := count * direntSize
		for _, name := range names[:count] {
			b = le.AppendUint64(b, uint64(entries[name].offset/slotSize))
			b = le.AppendUint16(b, uint16(nameOffset))
			b = append(b, direntTypes[entries[name].Mode&TypeMask], 0)
			nameOffset += len(name)
		}

		b = append(b, strings.Join(names[:count], "")...)
		names = names[count:]
	}

	return b
}

func (c Content) blocks() (sum uint32) {
	for _, blocks := range c.extents {
		sum += uint32(blocks)
	}
	return sum
}

// Cluster types in struct z_erofs_lcluster_index.
const (
	clusterPlain   = 0 // an uncompressed one-block extent
	clusterHead    = 1 // start of a compressed extent
	clusterNonHead = 2 // continuation of an extent
)

// index encodes the index of a compressed file. The index is a struct z_erofs_map_header, followed by one struct
// z_erofs_lcluster_index per uncompressed block.
func (c Content) index() []byte {
	const (
		bigClusters   = 2       // Z_EROFS_ADVISE_BIG_PCLUSTER_1
		hasBlockCount = 1 << 11 // Z_EROFS_LI_D0_CBLKCNT
	)

	b := make([]byte, 16)
	le.PutUint16(b[4:], bigClusters)
	add := func(kind, offset uint16, value uint32) {
		b = le.AppendUint32(le.AppendUint16(le.AppendUint16(b, kind), offset), value)
	}

	block := c.firstBlock
	left := c.size
	for _, stored := range c.extents {
		size := min(left, extentSize)
		start := block
		block += uint32(stored)
		left -= size

		if int64(stored) == blocksFor(size) {
			for n := range uint32(stored) {
				add(clusterPlain, 0, start+n)
			}
			continue
		}

		add(clusterHead, 0, start)
		whole := uint32(size / blockSize)
		for n := uint32(1); n < whole; n++ {
			toHead, toNextHead := n, whole-n
			if n == 1 {
				toHead = hasBlockCount | uint32(stored)
			}
			add(clusterNonHead, 0, toHead|toNextHead<<16)
		}

		if rest := size % blockSize; rest > 0 { // an empty extent marks the end of the file
			add(clusterPlain, uint16(rest), 0)
		}
	}

	return b
}

// superblock returns a struct erofs_super_block and the LZ4 settings that follow it.
func (t tree) superblock(metadataBlock, blocks uint32) []byte {
	const (
		magic       = 0xe0f5e1e2
		features    = 1 | 2 // enables zero padding and big physical clusters
		onlyLZ4     = 1
		lz4Size     = 14
		lz4Distance = 65535
	)

	b := make([]byte, 128+2+lz4Size)
	le.PutUint32(b[0:], magic)
	b[12] = blockBits
	le.PutUint16(b[14:], uint16(t.order[0].offset/slotSize))
	le.PutUint64(b[16:], uint64(len(t.order)))
	le.PutUint32(b[36:], blocks)
	le.PutUint32(b[40:], metadataBlock)
	le.PutUint32(b[80:], features)
	le.PutUint16(b[84:], onlyLZ4)

	le.PutUint16(b[128:], lz4Size)
	le.PutUint16(b[130:], lz4Distance)
	le.PutUint16(b[132:], blocksPerExtent)
	return b
}

func padTo(b []byte, unit int64) []byte {
	size := int64(len(b))
	return append(b, make([]byte, alignUp(size, unit)-size)...)
}
