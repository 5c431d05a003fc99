package node

import (
	"errors"

	"github.com/pullonce/pullonce/internal/support/chans"
)

var (
	errStarting  = errors.New("the node is starting")
	errNoPins    = errors.New("this node has not received the farm's pins yet")
	errNoRecords = errors.New("this server is still copying cached tags from the other servers")
	errNotJoined = errors.New("this node has not joined its farm: none of the configured join addresses is responding")
)

// Ready implements adminserver.Backend. It returns nil if the node is in service. A server is ready only once the farm
// can tolerate the loss of a different server, because a rolling update restarts the next host as soon as this one is
// ready.
func (o adminBackend) Ready() error {
	n := o.n
	if err := n.trust.Joined(); err != nil {
		return err
	}
	if !chans.IsClosed(n.gossip.Joined()) {
		return errNotJoined
	}
	if !chans.IsClosed(n.directory.joined) {
		return errStarting
	}
	if n.rollout.LacksPins() {
		return errNoPins
	}

	if !n.server {
		return nil
	}
	if err := n.catalog.Ready(); err != nil {
		return err
	}
	if !n.copier.Ready() {
		return errNoRecords
	}
	return n.replicas.Ready()
}
