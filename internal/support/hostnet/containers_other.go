//go:build !linux

package hostnet

import (
	"errors"
	"net/netip"
)

// CheckOnHost implements Network. On non-Linux systems, it only checks that client is a local address, because
// containers run in a virtual machine and connect through a local forwarding process.
func (o OS) CheckOnHost(client, _ netip.Addr) error {
	if !HasAddress(o, client) {
		return errors.New("the client address does not belong to this host")
	}
	return nil
}
