//go:build !linux

package hostnet

import (
	"errors"
	"net/netip"
)

// CheckOnHost implements Network. On non-Linux systems, containers run in a virtual machine and a local process
// forwards their connections.
func (o OS) CheckOnHost(client, _ netip.Addr) error {
	if !HasAddress(o, client) {
		return errors.New("the client address does not belong to this host")
	}
	return nil
}
