package node

import (
	"path/filepath"

	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// attachRollout adds support for deployments. It makes the mirror enforce pinned tags and blocked images, and registers
// background tasks that refresh these rules and preload images on this host.
func (n *Node) attachRollout() {
	cfg := &n.cfg.Rollout
	cfg.File = filepath.Join(n.cfg.DataDir, planFile)
	cfg.DirGuard = n.dirGuard
	cfg.Names = n.cfg.Registry.Names
	cfg.Copies = n.cfg.Replicas.Copies
	cfg.DownloadLimit = n.cfg.Peers.Download
	cfg.Registry = pullAddress(n.cfg.Registry.Listen)
	cfg.Listen = n.cfg.Registry.Listen
	cfg.MaxKept = n.cfg.Store.MaxHosted

	n.pins = rollout.NewPins(*cfg, rollout.PinsDeps{
		Store:   n.store,
		Catalog: n.catalog,
		Members: n.gossip,
		Joined:  n.directory.waitJoined,
	}, n.log)

	n.rollout = rollout.New(n.cfg.Rollout, n.pins, rollout.Deps{
		Store:       n.store,
		Catalog:     n.catalog,
		Hosted:      n.hosted,
		Images:      n.mirror.Images(),
		Peers:       n.network,
		Members:     n.gossip,
		Transfers:   n.transfers,
		Warmed:      n.unpacker.Expect,
		LacksEngine: n.lacksEngine,
		LacksMirror: n.lacksMirror,
		IsOpen:      n.policy.IsOpen,
	}, n.log)
	n.operator = rollout.NewOperator(n.rollout)

	n.mirror.AttachPolicy(n.pins)
	n.cfg.Registry.Grants = p2pengineapi.Grants(n.rollout.Grants)
	n.rollout.Register(n.peerServer)
	n.directory.onChange = append(n.directory.onChange, n.rollout.MembersChanged)
	n.tasks = append(n.tasks, n.rollout.Run, n.operator.Run)
}
