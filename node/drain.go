package node

import (
	"context"

	"github.com/pullonce/pullonce/internal/farm/drain"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// openDrain creates the drainer. It must be called after the attach functions, which add their drain hooks to
// n.drainDeps.
func (n *Node) openDrain() {
	deps := n.drainDeps
	deps.Leave = n.leaveRing
	deps.Rejoin = n.rejoinRing
	deps.Idle = n.transfers.Idle
	deps.Grace = n.cfg.StopGrace
	n.drainer = drain.New(deps, n.log)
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
