package node

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/drain"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
)

// openDrain creates the node's drainer.
func (n *Node) openDrain(context.Context) error {
	parts := drain.Parts{Leave: n.leaveRing, Return: n.returnToRing, Idle: n.engine.Idle, Grace: n.cfg.StopGrace}
	if n.server {
		parts.CanLose, parts.HandOver = n.catalogCanLoseThisNode, n.replicas.HandOver
	}
	n.drainer = drain.New(parts, n.log)
	return nil
}

func (n *Node) leaveRing(ctx context.Context) error {
	defer n.directory.update()
	return n.gossip.Leave(ctx)
}

func (n *Node) returnToRing() error {
	defer n.directory.update()
	return n.gossip.UpdateSelf(func(m *member.Member) { m.State = member.Active })
}

// catalogCanLoseThisNode returns nil when the other voters are a quorum, or when no other host needs the catalog.
func (n *Node) catalogCanLoseThisNode() error {
	if len(n.catalog.Servers()) <= 1 && len(n.directory.Others()) == 0 {
		return nil
	}
	return n.catalog.CanLose(n.id)
}

// DrainNode implements adminapi.Maintenance.
func (o adminBackend) DrainNode(ctx context.Context, id string, cancel bool) (adminapi.Drain, error) {
	action := drain.Start
	if cancel {
		action = drain.Cancel
	}
	p, err := o.n.drainAt(ctx, id, action)
	return adminapi.Drain(p), err
}

// DrainProgress implements adminapi.Maintenance.
func (o adminBackend) DrainProgress(ctx context.Context, id string) (adminapi.Drain, error) {
	p, err := o.n.drainAt(ctx, id, drain.Watch)
	return adminapi.Drain(p), err
}

// drainAt passes an action to the drainer of the node id. Its errors are those of the admin API.
func (n *Node) drainAt(ctx context.Context, id string, action drain.Action) (drain.Progress, error) {
	if id == n.id {
		return n.drainer.Do(ctx, action)
	}
	if !n.server {
		return drain.Progress{}, adminapi.ErrNotServer
	}
	m, known := n.gossip.Member(id)
	if !known {
		return drain.Progress{}, adminapi.ErrUnknownID
	}
	if !m.Alive() {
		return drain.Progress{}, fmt.Errorf("%w: node %s does not run: if its host is gone for good, use p2pctl node rm", adminapi.ErrRefused, m.Name)
	}
	conn, err := n.conn(m.PeerAddr)
	if err != nil {
		return drain.Progress{}, err
	}
	p, err := drain.DoRemote(ctx, peerid.Bind(conn, id), action)
	if err != nil {
		return p, fmt.Errorf("%w: node %s: %w", adminapi.ErrRefused, m.Name, shortError(ctx, m.PeerAddr, err))
	}
	return p, nil
}
