package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// directoryPrefix starts the name of each temporary directory. The next part of the name is the process ID, or "kept"
// if -keep is set.
const directoryPrefix = "p2p-demo-"

// makeDirectory creates a temporary directory. If this process is killed, a later run removes the directory, unless
// keep is set.
func makeDirectory(keep bool) (string, error) {
	owner := strconv.Itoa(os.Getpid())
	if keep {
		owner = "kept"
	}
	return os.MkdirTemp("", directoryPrefix+owner+"-")
}

// removeAbandoned removes the temporary directories in dir whose demo processes have exited.
func removeAbandoned(dir string) {
	found, _ := filepath.Glob(filepath.Join(dir, directoryPrefix+"*-*"))
	for _, path := range found {
		owner, _, _ := strings.Cut(strings.TrimPrefix(filepath.Base(path), directoryPrefix), "-")
		pid, err := strconv.Atoi(owner)
		if err == nil && pid > 0 && errors.Is(syscall.Kill(pid, 0), syscall.ESRCH) {
			_ = os.RemoveAll(path) // may fail for another user's directory
		}
	}
}

// checkSpace returns an error unless the disk has room for the image and one copy per node. Without this check, a full
// disk would silently disable caching.
func checkSpace(dir string, o options) error {
	var s unix.Statfs_t
	if err := unix.Statfs(dir, &s); err != nil {
		return fmt.Errorf("check free space in %s: %w", dir, err)
	}

	free := int64(s.Bavail) * int64(s.Bsize) //nolint:unconvert // the types differ between systems
	if want := (int64(o.totalNodes())+2)*sum(o.layers) + 64<<20; free < want {
		return fmt.Errorf("%s has %s free, but the demo needs %s: set TMPDIR to a larger disk, or reduce NODES",
			dir, size(free), size(want))
	}
	return nil
}
