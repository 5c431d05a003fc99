//go:build !linux

package netfarm

import (
	"errors"
	"os"
	"syscall"
)

func enterNetwork(*os.File) error { return errors.New("network namespaces require Linux") }

func isolate(*syscall.SysProcAttr, bool) {}

func openTun(string) (*os.File, error) { return nil, errors.New("tun devices require Linux") }
