package node

import (
	"context"
	"net"
	"path/filepath"
	"time"

	"github.com/pullonce/pullonce/internal/engineconfig"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/internal/unpack"
)

// openPins loads this node's copy of the plan, which the mirror applies to pulls.
func (n *Node) openPins() {
	cfg := &n.cfg.Rollout
	cfg.File = filepath.Join(n.cfg.DataDir, planFile)
	cfg.Names, cfg.Copies, cfg.DownloadLimit = n.cfg.Registry.Names, n.cfg.Replicas.Copies, n.cfg.Peers.Download
	cfg.Registry, cfg.MaxKept = pullAddress(n.cfg.Registry.Listen), n.cfg.Store.MaxHosted
	cfg.Bearer = n.cfg.MirrorAuth == MirrorAuthBearer
	n.pins = rollout.NewPins(*cfg, rollout.PinsParts{
		Store: n.store, Catalog: n.catalog, Members: n.gossip, Joined: n.directory.waitJoined,
	}, n.log)
}

// openRollout creates the parts that keep the plan up to date and warm this host.
func (n *Node) openRollout() {
	n.rollout = rollout.New(n.cfg.Rollout, n.pins, rollout.Parts{
		Store: n.store, Catalog: n.catalog, Hosted: n.hosted, Images: n.mirror.Images(), Peers: n.network,
		Members: n.gossip, Transfers: n.transfers, Warmed: n.unpacker.Expect,
		HasClients:  func() bool { return !n.pulls.LastRequest().IsZero() },
		LacksMirror: n.lacksMirror,
	}, n.log)
	n.operator = rollout.NewOperator(n.rollout)
	n.directory.onChange = append(n.directory.onChange, n.rollout.MembersChanged)
}

// lacksMirror reports whether the engine's files show that it bypasses this node. The node never repairs them, because
// the program that has overwritten a file would do so again.
func (n *Node) lacksMirror() bool {
	_, port, _ := net.SplitHostPort(n.cfg.Rollout.Registry)
	upstreams := n.cfg.Registry.Names.Upstreams
	switch {
	case n.cfg.HostsDir != nil:
		return engineconfig.WasOverwrittenInPod(n.cfg.HostsDir, port, upstreams)
	case n.cfg.HostFiles == nil:
		return false
	case engineconfig.WasOverwritten(n.cfg.HostFiles, port, upstreams):
		return true
	}
	const trustedFor = 24 * time.Hour // a request proves more than a missing entry does
	return time.Since(n.pulls.LastRequest()) > trustedFor && engineconfig.LacksMirror(n.cfg.HostFiles, port)
}

// A pushObserver implements catalog.Observer by notifying each part that acts on pushes.
type pushObserver struct {
	hosted   *hosted.Registry
	pins     *rollout.Pins
	operator *rollout.Operator
	unpacker *unpack.Unpacker
}

// Check rejects pushes of blocked images and changes to pinned ones.
func (o pushObserver) Check(v catalog.View, action catalog.Action) error {
	if err := o.pins.CheckPush(action); err != nil {
		return err
	}
	return o.hosted.CheckPins(v, action)
}

// Pushed adds a push to the history of its tags, starts the actions of hosted.on_push, and has the servers unpack the
// layers.
func (o pushObserver) Pushed(ctx context.Context, put catalog.PutManifest, index uint64, node, user string) {
	o.hosted.RecordPush(ctx, put, index, node, user)
	repo := oci.Repository{Upstream: o.hosted.Prefix(), Path: put.Repository}
	o.operator.Pushed(repo, put.Descriptor.Digest, put.Tags, user)
	o.unpacker.Pushed(oci.Image{Repository: repo, Digest: put.Descriptor.Digest})
}

// Pulled records a pull for the retention rules.
func (o pushObserver) Pulled(repository string, d oci.Digest) { o.hosted.RecordPull(repository, d) }
