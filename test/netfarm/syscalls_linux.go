package netfarm

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// enterNetwork moves the calling thread into a network namespace.
func enterNetwork(namespace *os.File) error {
	return unix.Setns(int(namespace.Fd()), unix.CLONE_NEWNET)
}

// isolate configures a new process to run in its own mount namespace and, if ownPIDs is set, its own PID namespace.
func isolate(a *syscall.SysProcAttr, ownPIDs bool) {
	a.Cloneflags = syscall.CLONE_NEWNS
	if ownPIDs {
		a.Cloneflags |= syscall.CLONE_NEWPID
	}
}

// openTun creates a tun device in the calling thread's network namespace. Closing the file removes the device.
func openTun(name string) (*os.File, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)

	// Avoid os.OpenFile, which would register the descriptor with the runtime poller before it is attached to a device.
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("open /dev/net/tun", err)
	}

	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		_ = unix.Close(fd)
		return nil, os.NewSyscallError("ioctl TUNSETIFF", err)
	}
	return os.NewFile(uintptr(fd), name), nil
}
