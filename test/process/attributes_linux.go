package process

import "syscall"

// Attributes returns attributes that put a process in its own group and kill it when the thread that started it exits.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
