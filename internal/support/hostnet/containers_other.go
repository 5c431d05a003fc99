//go:build !linux

package hostnet

import (
	"errors"
	"net/netip"
)

// CheckOnHost implements Network. On these systems containers run in a virtual machine, whose connections a local
// process forwards.
func (o OS) CheckOnHost(client, _ netip.Addr) error {
	if !HasAddress(o, client) {
		return errors.New("the client address does not belong to this host")
	}
	return nil
}
