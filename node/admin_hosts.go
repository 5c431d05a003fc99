package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/hosts"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/drain"
	"github.com/pullonce/pullonce/internal/farm/peerid"
)

// MissingHosts implements adminserver.Farm.
func (o adminBackend) MissingHosts(ctx context.Context) adminapi.MissingHosts {
	missing, err := o.n.hosts.Missing(ctx)
	return adminapi.MissingHosts{Hosts: missing, Err: err, ChurnExpected: o.n.cfg.Hosts.ExpectsChurn()}
}

// RemoveNode implements adminserver.Maintenance.
func (o adminBackend) RemoveNode(ctx context.Context, id string) error {
	if !o.n.server {
		return adminapi.ErrNotServer
	}

	err := o.n.hosts.Remove(ctx, id)
	switch {
	case errors.Is(err, hosts.ErrAlive):
		m, _ := o.n.gossip.Member(id)
		return fmt.Errorf(
			"%w: %w: drain it with p2pctl node drain %s, then stop it; the node will be removed automatically",
			adminapi.ErrRefused, err, adminapi.HostArgument(m.Name, id))
	case errors.Is(err, hosts.ErrUnknown):
		return fmt.Errorf("%w: %w: see p2pctl node ls", adminapi.ErrUnknownID, err)
	}
	return o.adminError(err)
}

// DrainNode implements adminserver.Maintenance.
func (o adminBackend) DrainNode(ctx context.Context, id string, cancel bool) (adminapi.Drain, error) {
	action := drain.Start
	if cancel {
		action = drain.Cancel
	}
	p, err := o.n.drainAt(ctx, id, action)
	return adminapi.Drain(p), err
}

// DrainProgress implements adminserver.Maintenance.
func (o adminBackend) DrainProgress(ctx context.Context, id string) (adminapi.Drain, error) {
	p, err := o.n.drainAt(ctx, id, drain.Watch)
	return adminapi.Drain(p), err
}

// drainAt starts, cancels or watches a drain on the node with the given ID, which may be this node.
func (n *Node) drainAt(ctx context.Context, id string, action drain.Action) (drain.Progress, error) {
	if id == n.id {
		return n.drainer.Do(ctx, action)
	}
	if !n.server {
		return drain.Progress{}, adminapi.ErrNotServer
	}

	m, known := n.gossip.Member(id)
	if !known {
		return drain.Progress{}, fmt.Errorf("%w: %w: see p2pctl node ls", adminapi.ErrUnknownID, hosts.ErrUnknown)
	}
	if !m.Alive() {
		advice := "if its host is permanently gone, use p2pctl node rm " + adminapi.HostArgument(m.Name, id)
		return drain.Progress{}, fmt.Errorf("%w: node %s is not running: %s", adminapi.ErrRefused, m.Name, advice)
	}

	conn, err := n.conn(m.PeerAddr)
	if err != nil {
		return drain.Progress{}, err
	}

	p, err := drain.DoRemote(ctx, peerid.Bind(conn, id), action)
	if err != nil {
		return p, fmt.Errorf("%w: node %s: %w",
			adminapi.ErrRefused, m.Name, shortError(ctx, n.cfg.Network, m.PeerAddr, err))
	}
	return p, nil
}

func (n *Node) openHosts() {
	n.hosts = hosts.New(n.cfg.Hosts, hosts.Deps{
		Self:      n.gossip.Self(),
		Gossip:    n.gossip,
		Settings:  hostSettings{n},
		Conn:      n.conn,
		Reachable: n.network.Reachable,
	}, n.log)

	n.directory.onChange = append(n.directory.onChange, n.hosts.MembersChanged)
	n.hosts.Register(n.peerServer)
	n.metrics.MustRegister(n.hosts)
	n.tasks = append(n.tasks, n.hosts.Run)
}

// hostSettings implements hosts.Settings with the node's catalog.
type hostSettings struct{ n *Node }

func (s hostSettings) IsLeader() bool { return s.n.catalog.Status().Leader == s.n.id }

func (s hostSettings) Read(prefix string) ([]catalog.Setting, error) {
	if s.n.catalog.ID() == "" {
		return nil, errors.New("this server has not created or joined the catalog yet")
	}
	return slices.Collect(s.n.catalog.Local().Settings(prefix, "")), nil
}

func (s hostSettings) Write(ctx context.Context, key string, value []byte) error {
	return s.apply(ctx, catalog.SetSetting{Key: key, Value: value})
}

func (s hostSettings) Delete(ctx context.Context, key string, e audit.Event) error {
	return s.apply(ctx, catalog.WithEvent(catalog.SetSetting{Key: key}, e))
}

func (s hostSettings) apply(ctx context.Context, action catalog.Action) error {
	result, err := s.n.catalog.Apply(ctx, "", action)
	return errors.Join(err, result.Err)
}
