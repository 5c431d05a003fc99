package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/hosts"
)

// openHosts creates the keeper of the list of hosts.
func (n *Node) openHosts(context.Context) error {
	n.hosts = hosts.New(n.cfg.Hosts, hosts.Parts{
		Self: n.gossip.Self(), Gossip: n.gossip, Settings: hostSettings{n}, Conn: n.conn, Reachable: n.network.Reachable,
	}, n.log)
	n.metrics.MustRegister(n.hosts)
	n.directory.onChange = append(n.directory.onChange, n.hosts.MembersChanged)
	return nil
}

// hostSettings implements hosts.Settings with the node's catalog.
type hostSettings struct{ n *Node }

func (s hostSettings) Leads() bool { return s.n.catalog.Status().Leader == s.n.id }

func (s hostSettings) Read(prefix string) ([]catalog.Setting, error) {
	if s.n.catalog.ID() == "" {
		return nil, errors.New("this server has no catalog yet")
	}
	return slices.Collect(s.n.catalog.Local().Settings(prefix, "")), nil
}

func (s hostSettings) Write(ctx context.Context, key string, value []byte) error {
	result, err := s.n.catalog.Apply(ctx, "", catalog.SetSetting{Key: key, Value: value})
	return errors.Join(err, result.Err)
}

// MissingHosts implements adminapi.Farm.
func (o adminBackend) MissingHosts(ctx context.Context) adminapi.MissingHosts {
	missing, err := o.n.hosts.Missing(ctx)
	return adminapi.MissingHosts{Hosts: missing, Err: err, Expected: o.n.cfg.Hosts.ExpectsChurn()}
}

// RemoveNode implements adminapi.Maintenance.
func (o adminBackend) RemoveNode(ctx context.Context, id string) error {
	if !o.n.server {
		return adminapi.ErrNotServer
	}
	err := o.n.hosts.Remove(ctx, id)
	switch {
	case errors.Is(err, hosts.ErrAlive):
		return fmt.Errorf("%w: %w: drain it with p2pctl node drain and stop it; then it is forgotten", adminapi.ErrRefused, err)
	case errors.Is(err, hosts.ErrUnknown):
		return fmt.Errorf("%w: %w: see p2pctl node ls", adminapi.ErrUnknownID, err)
	}
	return adminError(err)
}
