package snapshotter

import (
	"errors"
	"fmt"
	"os"
	"path"
	"time"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// takenOverXattr is the extended attribute that takeOver sets after transferring a file from the node to root. The node
// cannot forge the attribute, because only root can write to the "trusted" namespace.
const takenOverXattr = "trusted.pullonce.taken-over"

// Retry limits for takeReadLease. The kernel denies a read lease while the file is open for writing, and the node may
// keep a blob open briefly after its download completes.
const maxLeaseAttempts, leaseRetryDelay = 10, 20 * time.Millisecond

// A nodeDir is an open handle to the node's data directory. The node is less trusted than root and can modify the
// directory at any time. To prevent races, each file is opened only once, and all checks and changes use the resulting
// descriptor.
type nodeDir struct {
	fd   int
	user uint32 // the node's UID
}

// openNodeDir opens the node's data directory. It returns an error if users other than the owner can write to dir. It
// also fails if the blobs and target are on different mounts, because hard links cannot cross mounts.
func openNodeDir(dir, target string) (nodeDir, error) {
	fd, err := unix.Open(dir, unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nodeDir{}, &os.PathError{Op: "open the node's directory", Path: dir, Err: err}
	}

	const fields = unix.STATX_UID | unix.STATX_MODE | unix.STATX_MNT_ID
	var own, blobs, other unix.Statx_t
	err = errors.Join(
		unix.Statx(fd, "", unix.AT_EMPTY_PATH, fields, &own),
		unix.Statx(fd, "blobs", unix.AT_SYMLINK_NOFOLLOW, fields, &blobs),
		unix.Statx(unix.AT_FDCWD, target, 0, fields, &other),
	)
	switch {
	case err != nil:
		err = fmt.Errorf("find the blobs in %s: %w", dir, err)
	case own.Mode&0o022 != 0:
		err = fmt.Errorf("cannot trust %s because it is writable by users other than its owner", dir)
	case blobs.Mnt_id != other.Mnt_id:
		err = fmt.Errorf("%s and %s are on different mounts", dir, target)
	default:
		return nodeDir{fd: fd, user: own.Uid}, nil
	}

	_ = unix.Close(fd)
	return nodeDir{}, err
}

func (n nodeDir) close() { _ = unix.Close(n.fd) }

// hardLink links the node's layer file to target, after ensuring that only root can modify the file.
//
// It does not hash the file. The node has already done so, and a compromised node could also forge the digest.
func (n nodeDir) hardLink(layer p2pengineapi.Layer, target string) error {
	hex := layer.Digest.Hex()
	name := path.Join("blobs", layer.Digest.Algorithm(), hex[:2], hex) // must match package blobstore's layout
	fd, err := unix.Openat2(n.fd, name, &unix.OpenHow{
		Flags:   unix.O_RDONLY | unix.O_NONBLOCK | unix.O_CLOEXEC, // never block on a FIFO or a lease
		Resolve: unix.RESOLVE_BENEATH | unix.RESOLVE_NO_SYMLINKS | unix.RESOLVE_NO_XDEV,
	})
	if err != nil {
		return &os.PathError{Op: "open", Path: name, Err: err}
	}
	defer func() { _ = unix.Close(fd) }() // closing fd also releases the lease acquired by takeOver

	if err := n.checkBlob(fd); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if err := takeOver(fd, layer.Size); err != nil {
		return fmt.Errorf("take ownership of %s: %w", name, err)
	}

	return os.NewSyscallError("link "+name, unix.Linkat(fd, "", unix.AT_FDCWD, target, unix.AT_EMPTY_PATH))
}

// checkBlob verifies that fd refers to a regular, read-only blob file. The file must either belong to the node or be
// marked with takenOverXattr.
func (n nodeDir) checkBlob(fd int) error {
	var stat unix.Stat_t
	if err := unix.Fstat(fd, &stat); err != nil {
		return err
	}
	if stat.Mode != unix.S_IFREG|0o444 {
		return fmt.Errorf("unexpected file mode %o: expected a regular file with permissions 0444", stat.Mode)
	}

	if stat.Uid == n.user {
		return nil
	}
	if _, err := unix.Fgetxattr(fd, takenOverXattr, nil); err != nil {
		return fmt.Errorf("the file is owned by user %d, not by the node's user", stat.Uid)
	}
	return nil
}

// takeOver makes root the owner of a file. It returns an error if any process may still have it open for writing.
func takeOver(fd int, size int64) error {
	// Change the owner first, so that the previous owner cannot revert the mode. The chmod also masks any ACL entries.
	if err := unix.Fchown(fd, 0, 0); err != nil {
		return os.NewSyscallError("chown", err)
	}
	if err := unix.Fchmod(fd, 0o444); err != nil {
		return os.NewSyscallError("chmod", err)
	}
	_ = unix.Fsetxattr(fd, takenOverXattr, []byte("1"), 0) // on failure, the layer is copied next time

	if err := takeReadLease(fd); err != nil {
		return err
	}

	// Sync, so that a power failure cannot revert the ownership change.
	if err := unix.Fsync(fd); err != nil {
		return os.NewSyscallError("sync", err)
	}

	// Check that the lease is still held. Another process could have started to open the file for writing before the
	// chown, and continued after the lease was acquired. Such an open breaks the lease.
	if lease, err := unix.FcntlInt(uintptr(fd), unix.F_GETLEASE, 0); err != nil || lease != unix.F_RDLCK {
		return errWritable
	}

	var stat unix.Stat_t
	if err := unix.Fstat(fd, &stat); err != nil {
		return err
	}
	if stat.Size != size {
		return fmt.Errorf("the file has %d bytes instead of %d", stat.Size, size)
	}
	return nil
}

var errWritable = errors.New("a process may still have the file open for writing")

// takeReadLease acquires a read lease on fd (see fcntl(2)). It fails if any process has the file open for writing or
// has a writable shared mapping of it.
func takeReadLease(fd int) error {
	for range maxLeaseAttempts {
		_, err := unix.FcntlInt(uintptr(fd), unix.F_SETLEASE, unix.F_RDLCK)
		if !errors.Is(err, unix.EAGAIN) {
			return os.NewSyscallError("lease", err)
		}
		time.Sleep(leaseRetryDelay)
	}
	return errWritable
}
