//go:build !linux

package dockerproxy

import (
	"errors"
	"net/netip"
)

func socketOwner(_, _ netip.AddrPort) (uint32, error) { return 0, errors.ErrUnsupported }
