package unpack_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"github.com/pullonce/pullonce/internal/faststart/erofs"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
)

// FuzzConvert checks that Convert either rejects a layer or deterministically produces an image with the same files.
func FuzzConvert(f *testing.F) {
	f.Add(gzipped(smallArchive()))
	text := strings.Repeat("abc", 3000)
	for _, headers := range [][]tar.Header{
		{{Name: "a/b", Size: 5, Mode: 0o4755, Uid: 1}, {Typeflag: tar.TypeLink, Name: "c", Linkname: "a/b"}},
		{{Name: "a", Size: 4095}, {Typeflag: tar.TypeSymlink, Name: "b", Linkname: "../a"}},
		{{Name: "a", Size: int64(len(text))}},
		{{Name: "a/.wh..wh..opq"}, {Name: "a/.wh.b"}, {Typeflag: tar.TypeDir, Name: "a/", Mode: 0o700}},
		{{Typeflag: tar.TypeBlock, Name: "a", Devmajor: 8, Devminor: 300}, {Typeflag: tar.TypeFifo, Name: "b"}},
		{{Name: "a", PAXRecords: map[string]string{"SCHILY.xattr.user.a": "b", "SCHILY.xattr.trusted.c": "d"}}},
	} {
		var seed bytes.Buffer
		w := tar.NewWriter(&seed)
		for _, h := range headers {
			if err := w.WriteHeader(&h); err != nil {
				f.Fatal(err)
			}
			_, _ = io.WriteString(w, text[:h.Size])
		}
		_ = w.Flush()
		f.Add(seed.Bytes())
	}

	f.Fuzz(func(t *testing.T, blob []byte) {
		blob = withChecksums(blob)
		layer, image, err := convert(t.Context(), bytes.NewReader(blob), len(blob))
		if err != nil {
			if !errors.Is(err, unpack.ErrRejected) {
				t.Errorf("Convert() = %v; want nil or ErrRejected", err)
			}
			return
		}

		_, again, _ := convert(t.Context(), bytes.NewReader(blob), len(blob))
		if !bytes.Equal(image, again) || layer.Size != int64(len(image)) {
			t.Errorf("converting the layer twice gave different or wrongly sized images; want identical %d-byte images",
				layer.Size)
		}

		got, want := imageFiles(t, image), layerFiles(t, blob)
		if !slices.Equal(slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want))) {
			t.Fatalf("files in image = %q; want %q", slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want)))
		}
		for name := range want {
			if !reflect.DeepEqual(got[name], want[name]) {
				t.Errorf("file %q = %+.100v; want %+.100v", name, *got[name], *want[name])
			}
		}
	})
}

// withChecksums recomputes the header checksums in an uncompressed archive, so that mutated headers remain valid.
func withChecksums(blob []byte) []byte {
	blob = bytes.Clone(blob)
	for block := range slices.Chunk(blob, 512) {
		if len(block) < 512 || string(block[257:262]) != "ustar" {
			continue
		}

		copy(block[148:], "        ")
		sum := 0
		for _, b := range block {
			sum += int(b)
		}
		copy(block[148:], fmt.Sprintf("%06o\x00", sum))
	}
	return blob
}

// A file holds the metadata and content that FuzzConvert compares between a layer and its converted image.
type file struct {
	mode, uid, gid, major, minor int
	content                      string            // file content or symlink target
	xattrs                       map[string]string // extended attributes, excluding the security namespace
}

func newFile(mode int) *file { return &file{mode: mode, xattrs: map[string]string{}} }

// layerFiles returns the files in a layer, keyed by absolute path. Convert must have accepted the layer.
func layerFiles(t *testing.T, blob []byte) map[string]*file {
	var r io.Reader = bytes.NewReader(blob)
	if unzipped, err := gzip.NewReader(bytes.NewReader(blob)); err == nil {
		r = unzipped
	} else if new(zstd.Header).Decode(blob) == nil {
		t.Skip("zstd is covered by TestConvertOutputIsIndependentOfCompression")
	}

	kinds := map[byte]int{
		tar.TypeReg:     erofs.TypeRegular,
		tar.TypeDir:     erofs.TypeDir,
		tar.TypeSymlink: erofs.TypeSymlink,
		tar.TypeFifo:    erofs.TypeFIFO,
		tar.TypeChar:    erofs.TypeChar,
		tar.TypeBlock:   erofs.TypeBlock,
	}

	files := map[string]*file{"/": newFile(erofs.TypeDir | 0o755)}
	for archive := tar.NewReader(r); ; {
		h, err := archive.Next()
		if err != nil {
			return files
		}

		name := path.Join("/", h.Name)
		dir, base := path.Dir(name), path.Base(name)
		for parent := dir; files[parent] == nil; parent = path.Dir(parent) {
			files[parent] = newFile(erofs.TypeDir | 0o755)
		}

		switch {
		case name == "/":
		case base == ".wh..wh..opq":
			files[dir].xattrs["trusted.overlay.opaque"] = "y"
		case strings.HasPrefix(base, ".wh."):
			whiteout := newFile(erofs.TypeChar)
			whiteout.uid = h.Uid
			whiteout.gid = h.Gid
			files[path.Join(dir, base[len(".wh."):])] = whiteout
		case h.Typeflag == tar.TypeXGlobalHeader:
			delete(files, name)
		case h.Typeflag == tar.TypeLink:
			files[name] = files[path.Join("/", h.Linkname)]
			files[name].setAttributes(h)
		case files[name] != nil && files[name].mode&erofs.TypeMask == erofs.TypeDir:
			files[name].setAttributes(h)
		default:
			files[name] = newFile(kinds[h.Typeflag])
			files[name].setContent(h, archive)
			files[name].setAttributes(h)
		}
	}
}

func (f *file) setContent(h *tar.Header, r io.Reader) {
	switch f.mode {
	case erofs.TypeRegular:
		content, _ := io.ReadAll(r) // Convert has already read the same data without error
		f.content = string(content)
	case erofs.TypeSymlink:
		f.content = h.Linkname
	case erofs.TypeChar, erofs.TypeBlock:
		f.major, f.minor = int(h.Devmajor), int(h.Devminor)
	}
}

func (f *file) setAttributes(h *tar.Header) {
	kind := f.mode & erofs.TypeMask
	f.mode = kind | int(h.Mode&0o7777)
	f.uid = h.Uid
	f.gid = h.Gid
	if kind == erofs.TypeSymlink {
		f.mode = kind | 0o777
	}

	if kind != erofs.TypeRegular && kind != erofs.TypeDir {
		return
	}
	for key, value := range h.PAXRecords {
		if name, ok := strings.CutPrefix(key, "SCHILY.xattr.user."); ok {
			f.xattrs["user."+name] = value
		}
	}
}

// The functions below parse the EROFS format defined in Linux's fs/erofs/erofs_fs.h. They panic on a malformed image.

const blockSize = 4096

func u16(b []byte) int { return int(binary.LittleEndian.Uint16(b)) }
func u32(b []byte) int { return int(binary.LittleEndian.Uint32(b)) }

// imageFiles returns the files in an EROFS image, keyed by absolute path.
func imageFiles(t *testing.T, image []byte) map[string]*file {
	superblock := image[1024:]
	files := map[string]*file{}

	var walk func(name string, inode int)
	walk = func(name string, inode int) {
		f := readInode(t, image, u32(superblock[40:])*blockSize+inode*32)
		files[name] = f
		if f.mode&erofs.TypeMask != erofs.TypeDir {
			return
		}

		previous := ""
		for block := range slices.Chunk([]byte(f.content), blockSize) {
			const entrySize = 12
			for at, namesAt := 0, u16(block[8:]); at < namesAt; at += entrySize {
				end := len(block)
				if at+entrySize < namesAt {
					end = u16(block[at+entrySize+8:])
				}
				child := strings.TrimRight(string(block[u16(block[at+8:]):end]), "\x00")
				if child <= previous {
					t.Errorf("directory %q lists %q after %q; want sorted names, as the kernel requires",
						name, child, previous)
				}
				previous = child
				if child != "." && child != ".." {
					walk(path.Join(name, child), u32(block[at:]))
				}
			}
		}
		f.content = ""
	}

	walk("/", u16(superblock[14:]))
	return files
}

func readInode(t *testing.T, image []byte, at int) *file {
	inode := image[at:]
	f := newFile(u16(inode[4:]))
	f.uid, f.gid = u32(inode[24:]), u32(inode[28:])

	end := 64
	if count := u16(inode[2:]); count > 0 {
		end += 12 + (count-1)*4
	}
	for next := 64 + 12; next < end; {
		entry := inode[next:]
		nameEnd := 4 + int(entry[0])
		valueEnd := nameEnd + u16(entry[2:])
		if prefix := map[byte]string{1: "user.", 4: "trusted.", 6: "security."}[entry[1]]; prefix != "security." {
			f.xattrs[prefix+string(entry[4:nameEnd])] = string(entry[nameEnd:valueEnd])
		}
		next += (valueEnd + 3) &^ 3
	}

	const compressed, inline = 1, 2
	size, place := u32(inode[8:]), u32(inode[16:])
	switch kind, layout := f.mode&erofs.TypeMask, u16(inode)>>1; {
	case kind == erofs.TypeChar, kind == erofs.TypeBlock:
		f.major = place >> 8 & 0xfff
		f.minor = place&0xff | place>>12&^0xff
	case layout == compressed:
		f.content = decompress(t, image, inode[(end+7)&^7+16:], size)
	case layout == inline:
		if at%blockSize+end+size > blockSize {
			t.Error("inline data crosses a block boundary; want it within one block")
		}
		f.content = string(inode[end:][:size])
	default:
		f.content = string(image[place*blockSize:][:size])
	}
	return f
}

// decompress returns the content of a compressed file. The index has one 8-byte entry per uncompressed block.
func decompress(t *testing.T, image, index []byte, size int) string {
	const (
		plain         = 0
		nonHead       = 2
		hasBlockCount = 1 << 11
	)

	var content []byte
	for len(content) < size {
		entry := index[len(content)/blockSize*8:]
		data := image[u32(entry[4:])*blockSize:]
		if u16(entry) == plain {
			content = append(content, data[:min(blockSize, size-len(content))]...)
			continue
		}

		stored, length := 1, blockSize
		for ; len(content)+length < size && u16(entry[length/blockSize*8:]) == nonHead; length += blockSize {
			stored = u16(entry[8+4:]) &^ hasBlockCount
		}
		if len(content)+length < size {
			length += u16(entry[length/blockSize*8+2:]) // the next extent begins within this block
		}

		extent := make([]byte, length)
		n, err := lz4.UncompressBlock(bytes.TrimLeft(data[:stored*blockSize], "\x00"), extent)
		if err != nil || n != length {
			t.Fatalf("UncompressBlock() = %d, %v; want %d, nil", n, err, length)
		}
		content = append(content, extent...)
	}
	return string(content)
}
