package snapshotter

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/containerd/containerd/v2/core/mount"
	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/faststart/erofs"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// installImage moves an EROFS image into the snapshot directory dir and mounts it. The image must already be verified
// and synced.
func installImage(image, dir string) error {
	if err := os.Rename(image, filepath.Join(dir, imageName)); err != nil {
		return err
	}
	// Make the rename durable. If the image were lost in a power failure, the snapshot would look like an empty layer.
	if err := errors.Join(atomicfile.SyncDir(dir), atomicfile.SyncDir(filepath.Dir(dir))); err != nil {
		return err
	}
	return ensureMounted(dir)
}

// ensureMounted mounts the EROFS image in the snapshot directory dir. It does nothing if there is no image or the image
// is already mounted.
func ensureMounted(dir string) error {
	image := filepath.Join(dir, imageName)
	target := filepath.Join(dir, mountPointName)
	if _, err := os.Stat(image); isMissing(err) {
		return nil
	}
	if isMounted(target) {
		return nil
	}

	err := unix.Mount(image, target, "erofs", unix.MS_RDONLY, "")
	if errors.Is(err, unix.ENOTBLK) { // file-backed mounts need Linux 6.12 and a non-stacked file system
		return mountByLoopDevice(image, target)
	}
	return err
}

// mountByLoopDevice mounts an image through a loop device, which the kernel releases on the last unmount.
func mountByLoopDevice(image, target string) error {
	m := mount.Mount{Type: "erofs", Source: image, Options: []string{"ro", "loop"}}
	return m.Mount(target)
}

func isMounted(target string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(target, &fs) == nil && uint32(fs.Type) == unix.EROFS_SUPER_MAGIC_V1
}

// unmount detaches the EROFS image mounted at target, if any.
func unmount(target string) error {
	if !isMounted(target) {
		return nil
	}
	return os.NewSyscallError("unmount "+target, unix.Unmount(target, unix.MNT_DETACH))
}

// tryMount tests kernel support by mounting and reading a small image in the empty directory dir. The image is
// compressed, because a kernel may support EROFS but not LZ4.
func tryMount(dir string) error {
	image := filepath.Join(dir, imageName)
	target := filepath.Join(dir, mountPointName)
	defer func() {
		_ = unmount(target)
		_ = os.Remove(target)
		_ = os.Remove(image)
	}()

	content := bytes.Repeat([]byte("pullonce"), 8<<10)
	if err := errors.Join(writeProbeImage(image, content), os.Mkdir(target, 0o700)); err != nil {
		return err
	}

	if err := ensureMounted(dir); err != nil {
		return fmt.Errorf("cannot mount an EROFS test image (requires Linux 5.15 or later with the erofs module): %w",
			err)
	}

	read, err := os.ReadFile(filepath.Join(target, "file"))
	if err != nil {
		return fmt.Errorf("cannot read an EROFS test image (requires a kernel with CONFIG_EROFS_FS_ZIP): %w", err)
	}
	if !bytes.Equal(read, content) {
		return errors.New("the kernel returned corrupt data from an EROFS test image")
	}
	return nil
}

// writeProbeImage creates an EROFS image at path. The image contains the given content in a single file named "file".
func writeProbeImage(path string, content []byte) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()

	w := erofs.NewWriter(f, nil, 1<<20) // only files smaller than a block need a scratch file
	file := &erofs.Inode{Mode: erofs.TypeRegular | 0o400}
	if file.Content, err = w.WriteContent(bytes.NewReader(content), int64(len(content))); err != nil {
		return err
	}

	_, err = w.Finish(&erofs.Inode{Mode: erofs.TypeDir | 0o700, Children: map[string]*erofs.Inode{"file": file}})
	return err
}
