package node

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/monitor"
	"github.com/pullonce/pullonce/internal/admin/pulls"
	"github.com/pullonce/pullonce/internal/admin/pulls/recorder"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

const (
	// savingsFile is the file in the data directory that package monitor uses.
	savingsFile = "savings.json"
	// publicTimeout is how long one answer waits for the voters to say which hosted repositories are public.
	publicTimeout = 500 * time.Millisecond
)

// openMonitor creates the parts that record pulls and savings. It never fails.
func (n *Node) openMonitor(context.Context) error {
	n.pulls = recorder.New(n.engine.Origin, n.log)
	n.cfg.Registry.Pulls = n.pulls
	n.monitor = monitor.New(filepath.Join(n.cfg.DataDir, savingsFile), monitor.Parts{
		Status: adminBackend{n}.presentStatus, Members: n.gossip.Members, ClockSkew: n.clockSkew,
	}, n.log)
	n.metrics.MustRegister(n.pulls, n.monitor)
	return nil
}

// clockSkew implements monitor.Parts.ClockSkew.
func (n *Node) clockSkew(ctx context.Context) (time.Duration, error) {
	leader, ok := n.gossip.Member(n.catalog.Status().Leader)
	if !ok {
		return 0, catalog.ErrNoQuorum
	}
	if leader.ID == n.id {
		return 0, nil
	}
	offset, err := n.network.ClockOffset(ctx, leader)
	return -offset, err
}

// NodeStatus implements adminapi.Farm.
func (o adminBackend) NodeStatus() adminapi.NodeStatus { return o.n.monitor.Status() }

// FarmSavings implements adminapi.Farm.
func (o adminBackend) FarmSavings(s *adminapi.FarmStatus) adminapi.Savings {
	return o.n.monitor.FarmSavings(s)
}

// Pins implements adminapi.Farm.
func (o adminBackend) Pins(ctx context.Context, private bool) (pins []imageapi.Pin, hidden int) {
	ctx, cancel := context.WithTimeout(ctx, publicTimeout)
	defer cancel()
	all := o.n.warmer.KnownPins()
	pins = slices.DeleteFunc(all, func(p imageapi.Pin) bool { return !private && !o.knownPublic(ctx, p.Name.Repository) })
	return pins, len(all) - len(pins)
}

// knownPublic reports whether an anonymous client of this host may pull from repo. It asks no upstream, and reports false when in doubt.
func (o adminBackend) knownPublic(ctx context.Context, repo oci.Repository) bool {
	if !o.n.hosted.Hosts(repo) {
		return o.n.mirror.KnownPublic(repo)
	}
	return o.n.cfg.Registry.Access.Allow(ctx, access.Request{Caller: access.Caller{Local: true}, Repository: repo, Action: access.Read}) == nil
}

// Pulls implements adminapi.Pulls.
func (o adminBackend) Pulls(ctx context.Context, id string, q pulls.Query) ([]pulls.Pull, error) {
	if id == o.n.id {
		return o.ownPulls(ctx, q), nil
	}
	m, ok := o.n.gossip.Member(id)
	if !ok {
		return nil, fmt.Errorf("node %q: %w", id, adminapi.ErrUnknownID)
	}
	q.Private = q.Private && o.n.server // an agent sees the private names of its own host only
	var list []pulls.Pull
	raw, err := o.n.network.Pulls(ctx, m, q)
	if err == nil {
		err = peers.DecodeReport(raw, &list)
	}
	if err != nil {
		return nil, shortError(ctx, m.PeerAddr, err)
	}
	return list[:min(len(list), pulls.Kept)], nil
}

// ownPulls returns the pulls of this host that q selects.
func (o adminBackend) ownPulls(ctx context.Context, q pulls.Query) []pulls.Pull {
	ctx, cancel := context.WithTimeout(ctx, publicTimeout)
	defer cancel()
	return o.n.pulls.List(q, func(repo oci.Repository) bool { return o.knownPublic(ctx, repo) })
}

// pullsJSON returns the pulls of this host for another member.
func (o adminBackend) pullsJSON(ctx context.Context, q pulls.Query) ([]byte, error) {
	return json.Marshal(o.ownPulls(ctx, q))
}
