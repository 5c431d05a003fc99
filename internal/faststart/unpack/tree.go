package unpack

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/faststart/erofs"
)

// These limits bound the memory used to convert one layer. Each tar entry uses up to 1.3 kB.
const (
	maxEntries       = 500_000
	maxTextBytes     = 64 << 20 // total size of names and extended attributes
	maxXattrs        = 100_000
	maxImplicitBytes = 64 << 10 // total size of the paths in Layer.ImplicitDirs
)

// Limits imposed by Linux.
const (
	maxNameBytes   = 255
	maxTargetBytes = 4095
	maxPathBytes   = 3800 // leaves room for the engine's directory prefix within 4,095 bytes
	maxMajor       = 1<<12 - 1
	maxMinor       = 1<<20 - 1
)

// Special names in layers (OCI image specification, "Whiteouts") and in overlayfs.
const (
	whiteoutPrefix = ".wh."
	opaqueName     = ".wh..wh..opq"
	opaqueXattr    = "trusted.overlay.opaque"
	capabilityName = "security.capability"
)

const setgid = 0o2000

// A tree is an in-memory model of the files that containerd would create for a layer in an overlayfs upper directory. A
// layer is rejected if containerd would fail to unpack it, or if the result would depend on the host. File names from
// the layer are never used as paths on disk.
type tree struct {
	writer       *erofs.Writer
	root         *erofs.Inode
	whiteouts    bool
	implicitDirs [][]byte

	entries, xattrs, textBytes, implicitBytes int
}

func newTree(w *erofs.Writer) *tree {
	return &tree{writer: w, root: newDirectory(time.Unix(0, 0))}
}

func newDirectory(modified time.Time) *erofs.Inode {
	return &erofs.Inode{Mode: erofs.TypeDir | 0o755, ModTime: modified, Children: map[string]*erofs.Inode{}}
}

// addAll adds every entry in archive to the tree. It reads file data through content, which must wrap archive.
func (t *tree) addAll(archive *tar.Reader, content io.Reader) error {
	for {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		t.entries++
		if err := t.add(h, content); err != nil {
			return fmt.Errorf("%.200q: %w", h.Name, err)
		}

		switch {
		case t.entries > maxEntries:
			return fmt.Errorf("the layer has more than %d entries", maxEntries)
		case t.textBytes > maxTextBytes, t.xattrs > maxXattrs:
			return errors.New("the layer's file names or extended attributes exceed the size limit")
		case t.implicitBytes > maxImplicitBytes:
			return errors.New("the layer has too many directories without their own tar entry")
		}
	}
}

// add applies one tar entry to the tree, as containerd would. It returns an error if the layer must be rejected.
func (t *tree) add(h *tar.Header, content io.Reader) error {
	names, err := splitPath(h.Name)
	if err != nil || len(names) == 0 { // containerd ignores an entry for the root
		return err
	}
	dir, err := t.makeParents(names[:len(names)-1], modTime(h))
	if err != nil {
		return err
	}

	name := strings.Clone(names[len(names)-1]) // copy, to avoid retaining the whole header
	t.textBytes += len(name)
	if strings.HasPrefix(name, whiteoutPrefix) {
		return t.addWhiteout(dir, name, h)
	}

	if old := dir.Children[name]; old != nil && old.IsDir() {
		if h.Typeflag != tar.TypeDir {
			return errors.New("a file replaces a directory in the same layer")
		}
		return t.setAttributes(old, h)
	}

	delete(dir.Children, name)
	if h.Typeflag == tar.TypeXGlobalHeader {
		return nil
	}

	inode, err := t.newInode(h, content)
	if err != nil {
		return err
	}
	dir.Children[name] = inode
	return t.setAttributes(inode, h)
}

// splitPath splits an archive path into its components. It returns an empty slice for the root.
func splitPath(text string) ([]string, error) {
	if len(text) > maxPathBytes {
		return nil, errors.New("the path is too long")
	}
	if strings.ContainsRune(text, 0) { // archive/tar allows NUL in sparse file names
		return nil, errors.New("the path contains a NUL byte")
	}

	names := strings.Split(text, "/")
	names = slices.DeleteFunc(names, func(name string) bool { return name == "" || name == "." })
	for _, name := range names {
		if name == ".." {
			return nil, errors.New(`the path contains a ".." element`)
		}
		if len(name) > maxNameBytes {
			return nil, errors.New("a path component is too long")
		}
	}
	return names, nil
}

// makeParents returns the directory with the given path components, creating any missing directories.
func (t *tree) makeParents(names []string, modified time.Time) (*erofs.Inode, error) {
	dir := t.root
	for i, name := range names {
		child := dir.Children[name]
		if child == nil {
			if dir.Mode&setgid != 0 {
				return nil, errors.New(
					"a directory has no tar entry, which is unsupported when its parent directory has the setgid bit")
			}

			implicit := path.Join(names[:i+1]...)
			t.implicitDirs = append(t.implicitDirs, []byte(implicit))
			t.implicitBytes += len(implicit)
			child = newDirectory(modified)
			dir.Children[strings.Clone(name)] = child
		}

		if !child.IsDir() {
			return nil, errors.New("a parent component of the path is a symlink or a file, not a directory")
		}
		dir = child
	}

	return dir, nil
}

// addWhiteout converts an OCI whiteout to an overlayfs whiteout.
func (t *tree) addWhiteout(dir *erofs.Inode, name string, h *tar.Header) error {
	t.whiteouts = true
	if name == opaqueName {
		t.setXattr(dir, opaqueXattr, "y")
		return nil
	}

	name = strings.TrimPrefix(name, whiteoutPrefix)
	if name == "" || name == "." || name == ".." {
		return errors.New("the whiteout entry has an invalid file name")
	}
	if dir.Children[name] != nil {
		return errors.New("the whiteout entry refers to a file in the same layer")
	}

	dir.Children[name] = &erofs.Inode{Mode: erofs.TypeChar, ModTime: modTime(h)}
	return setOwner(dir.Children[name], h)
}

// newInode returns the inode for a tar entry, without setting its attributes. For a hard link, it returns the target's
// inode.
func (t *tree) newInode(h *tar.Header, content io.Reader) (inode *erofs.Inode, err error) {
	inode = &erofs.Inode{}
	switch h.Typeflag {
	case tar.TypeDir:
		return newDirectory(modTime(h)), nil
	case tar.TypeLink:
		return t.hardLinkTarget(h.Linkname)
	case tar.TypeReg:
		inode.Mode = erofs.TypeRegular
		inode.Content, err = t.writer.WriteContent(content, h.Size)
	case tar.TypeSymlink:
		if h.Linkname == "" || len(h.Linkname) > maxTargetBytes {
			return nil, errors.New("the target of the symlink is empty or too long")
		}
		inode.Mode = erofs.TypeSymlink | 0o777
		inode.Content, err = t.writer.WriteContent(strings.NewReader(h.Linkname), int64(len(h.Linkname)))
	case tar.TypeFifo:
		inode.Mode = erofs.TypeFIFO
	case tar.TypeChar:
		inode.Mode = erofs.TypeChar
		err = setDevice(inode, h)
	case tar.TypeBlock:
		inode.Mode = erofs.TypeBlock
		err = setDevice(inode, h)
	default:
		err = fmt.Errorf("unsupported tar entry type %q", h.Typeflag)
	}
	return inode, err
}

// hardLinkTarget returns the inode for a hard link's target path. The target must appear earlier in the layer and must
// not be a directory.
func (t *tree) hardLinkTarget(text string) (*erofs.Inode, error) {
	names, err := splitPath(text)
	if err != nil {
		return nil, err
	}

	inode := t.root
	for _, name := range names {
		if inode = inode.Children[name]; inode == nil {
			return nil, errors.New("the target of the hard link is not in the layer")
		}
	}

	if inode.IsDir() {
		return nil, errors.New("the target of the hard link is a directory")
	}
	return inode, nil
}

// setAttributes emulates the chown, setxattr, chmod and utimes calls that containerd makes after creating a file or
// hard link.
func (t *tree) setAttributes(inode *erofs.Inode, h *tar.Header) error {
	if err := setOwner(inode, h); err != nil {
		return err
	}

	kind := inode.Mode & erofs.TypeMask
	if kind != erofs.TypeDir {
		delete(inode.Xattrs, capabilityName) // as chown(2) does
	}

	for key, value := range h.PAXRecords {
		name, isXattr := strings.CutPrefix(key, "SCHILY.xattr.")
		if !isXattr {
			continue
		}

		keep, err := keepsXattr(kind, name, value)
		if err != nil {
			return err
		}
		if keep {
			t.setXattr(inode, name, value)
		}
	}

	if kind != erofs.TypeSymlink {
		inode.Mode = kind | uint16(h.Mode&0o7777)
	}
	inode.ModTime = modTime(h)
	return nil
}

func (t *tree) setXattr(inode *erofs.Inode, name, value string) {
	if inode.Xattrs == nil {
		inode.Xattrs = map[string]string{}
	}
	inode.Xattrs[strings.Clone(name)] = strings.Clone(value)
	t.xattrs++
	t.textBytes += len(name) + len(value)
}

// keepsXattr reports whether containerd would set the extended attribute on a file of type kind. Trusted attributes are
// skipped, so that layers cannot control overlayfs. An error means that the layer must be rejected.
func keepsXattr(kind uint16, name, value string) (bool, error) {
	prefix, rest, _ := strings.Cut(name, ".")
	switch {
	case name == "", len(name) > maxNameBytes, strings.HasSuffix(name, ".") && rest == "":
		return false, errors.New("an extended attribute has an invalid name")
	case prefix == "system":
		return false, errors.New("the file has an ACL, which is unsupported because ACLs can change file modes")
	case name == capabilityName && !isCapability(value):
		return false, errors.New("the file's capabilities are invalid")
	case rest == "":
		return false, nil
	case prefix == "user":
		return kind == erofs.TypeRegular || kind == erofs.TypeDir, nil
	}
	return prefix == "security", nil
}

// isCapability reports whether value is a struct vfs_cap_data of revision 2 or 3.
func isCapability(value string) bool {
	if len(value) < 4 || value[0] > 1 {
		return false
	}
	revision := value[1:4]
	sizes := map[string]int{"\x00\x00\x02": 20, "\x00\x00\x03": 24}
	return len(value) == sizes[revision]
}

func setOwner(inode *erofs.Inode, h *tar.Header) error {
	if min(h.Uid, h.Gid) < 0 || int64(max(h.Uid, h.Gid)) >= math.MaxUint32 {
		return errors.New("the file's UID or GID is out of range")
	}
	inode.UID, inode.GID = uint32(h.Uid), uint32(h.Gid)
	return nil
}

func setDevice(inode *erofs.Inode, h *tar.Header) error {
	if min(h.Devmajor, h.Devminor) < 0 || h.Devmajor > maxMajor || h.Devminor > maxMinor {
		return errors.New("the device number is out of range")
	}
	inode.Major, inode.Minor = uint32(h.Devmajor), uint32(h.Devminor)
	return nil
}

// modTime returns an entry's modification time. Like containerd, it returns the Unix epoch if the time is before the
// epoch or overflows int64 nanoseconds.
func modTime(h *tar.Header) time.Time {
	epoch := time.Unix(0, 0)
	if h.ModTime.Before(epoch) || h.ModTime.After(time.Unix(0, math.MaxInt64)) {
		return epoch
	}
	return h.ModTime
}
