//go:build !linux

package process

import "syscall"

// Attributes returns attributes that put a process in its own group.
func Attributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
