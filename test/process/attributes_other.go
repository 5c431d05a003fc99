//go:build !linux

package process

import "syscall"

// Attributes gives a process its own group.
func Attributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
