//go:build !linux

package netfarm

import (
	"errors"
	"os"
	"syscall"
)

func enterNetwork(*os.File) error { return errors.New("network namespaces need Linux") }

func isolate(*syscall.SysProcAttr, bool) {}
