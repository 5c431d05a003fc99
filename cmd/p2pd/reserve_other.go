//go:build !linux

package main

import (
	"errors"
	"net/netip"
)

func bindReserved(netip.AddrPort) (int, error) { return 0, errors.ErrUnsupported }
