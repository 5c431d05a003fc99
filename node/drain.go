package node

import (
	"context"

	"github.com/pullonce/pullonce/internal/farm/drain"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// openDrain creates the drainer. It must be called after the attach functions, which add their drain hooks to
// n.drainParts.
func (n *Node) openDrain() {
	parts := n.drainParts
	parts.Leave = n.leaveRing
	parts.Rejoin = n.rejoinRing
	parts.Idle = n.transfers.Idle
	parts.Grace = n.cfg.StopGrace
	n.drainer = drain.New(parts, n.log)
	n.drainer.Register(n.peerServer)
}

func (n *Node) leaveRing(ctx context.Context) error {
	defer n.directory.update()
	return n.gossip.Leave(ctx)
}

func (n *Node) rejoinRing() error {
	defer n.directory.update()
	return n.gossip.UpdateSelf(func(m *member.Member) { m.State = member.Active })
}
