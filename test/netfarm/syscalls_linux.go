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

// isolate gives a new process its own mount namespace, and with ownPIDs its own PID namespace.
func isolate(a *syscall.SysProcAttr, ownPIDs bool) {
	a.Cloneflags = syscall.CLONE_NEWNS
	if ownPIDs {
		a.Cloneflags |= syscall.CLONE_NEWPID
	}
}
