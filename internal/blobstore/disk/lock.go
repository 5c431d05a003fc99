package disk

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

const lockName = "lock"

// A LockedError reports that another process is using the directory.
type LockedError struct {
	Dir string
	PID int // 0 if unknown
}

func (e *LockedError) Error() string {
	return fmt.Sprintf("data directory %s is in use by process %d", e.Dir, e.PID)
}

// lockFile locks the data directory until unlockFile is called or the process exits, and writes the process ID to the
// lock file. It returns a *LockedError if another process holds the lock. On a read-only file system, where no lock is
// needed, it returns a nil file.
func lockFile(root *os.Root, dir string) (*os.File, error) {
	f, err := root.OpenFile(lockName, os.O_RDWR|os.O_CREATE, 0o644)
	if errors.Is(err, syscall.EROFS) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("lock data directory %s: %w", dir, err)
	}

	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		defer func() { _ = f.Close() }()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, &LockedError{Dir: dir, PID: readPID(f)}
		}
		return nil, fmt.Errorf("lock data directory %s: %w", dir, err)
	}

	// Ignore errors: the PID is only used in error messages, and a full disk must not prevent startup.
	_ = f.Truncate(0)
	_, _ = f.WriteAt(lockContent(), 0)
	_ = f.Sync() // allocate the disk block now, so that Dir.probe never has to
	return f, nil
}

func lockContent() []byte { return []byte(strconv.Itoa(os.Getpid()) + "\n") }

// unlockFile releases the lock on f and closes the file. Closing alone might not release the lock, because a forked
// child process shares it until the child calls exec.
func unlockFile(f *os.File) error {
	return errors.Join(unix.Flock(int(f.Fd()), unix.LOCK_UN), f.Close())
}

// readPID returns the process ID in a lock file, or 0 if it is missing or invalid.
func readPID(f *os.File) int {
	buf := make([]byte, 32)
	n, _ := f.ReadAt(buf, 0)
	pid, _ := strconv.Atoi(strings.TrimSpace(string(buf[:n])))
	return pid
}
