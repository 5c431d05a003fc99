package process

import "syscall"

// Attributes returns attributes that run a process in its own process group. The kernel kills the process when its
// parent thread exits.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
