package node

import (
	"context"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout"
)

// defaultExpectedServers is the default for catalog.expect when join is configured.
const defaultExpectedServers = 3

// attachCatalog adds the catalog, which holds the servers' replicated state. It also adds the access.Authority that
// authorizes catalog requests.
func (n *Node) attachCatalog() (err error) {
	n.authority = access.NewAuthority(n.cfg.Hosted.Prefix, accessSettings{n}, n.allowsAnonymousWrites, n.log)

	cfg := n.cfg.Catalog
	cfg.Dir = filepath.Join(n.cfg.DataDir, catalogDir)
	cfg.DirGuard = n.dirGuard
	cfg.Node = n.id
	cfg.Server = n.server
	if cfg.Expect == 0 && len(n.cfg.Gossip.Seeds) > 0 {
		cfg.Expect = defaultExpectedServers
	}

	var hasSearched func() bool
	if len(n.cfg.Gossip.Seeds) > 0 {
		hasSearched = n.gossip.HasSearched
	}

	n.catalog, err = catalog.Open(cfg, catalog.Deps{
		Farm:              n.gossip,
		DiscoveryDone:     hasSearched,
		Authorizer:        n.authority,
		Announce:          n.announceVersions,
		AnnounceWritten:   n.announceWritten,
		Attachment:        n.trust.Revocations,
		RestoreAttachment: n.trust.MergeRevocations,
		Disk:              n.store,
		Latency:           &n.network.Latency,
		Streams:           n.streams,
		Dial:              n.network.DialStream,
		Conn:              n.conn,
	}, n.log)
	if err != nil {
		return err
	}

	n.catalog.Register(n.peerServer)
	n.metrics.MustRegister(n.catalog.Collector())
	n.tasks = append(n.tasks, n.authority.Run, func(ctx context.Context) error {
		return n.catalog.Run(ctx, pushObserver{n.hosted, n.pins, n.operator, n.unpacker})
	})
	n.onStop = append(n.onStop, n.catalog.StepDown) // hand off leadership so that pushes need not wait for an election
	if n.server {
		n.drainDeps.CanLose = n.catalogCanLoseThisNode
	}
	return nil
}

// announceVersions gossips the versions of the catalog and the deployment plan, so that agents notice changes.
func (n *Node) announceVersions(catalogVersion, planVersion uint64) {
	n.directory.announce(func(m *member.Member) { m.CatalogVersion, m.PlanVersion = catalogVersion, planVersion })
}

// announceWritten gossips that the catalog with the given ID contains user data. See member.Member.WrittenCatalog.
func (n *Node) announceWritten(id string) {
	if n.gossip.Self().WrittenCatalog != id {
		n.directory.announce(func(m *member.Member) { m.WrittenCatalog = id })
	}
}

// catalogCanLoseThisNode returns nil if the catalog would keep its quorum without this node, or if this is the farm's
// only node.
func (n *Node) catalogCanLoseThisNode() error {
	if len(n.catalog.Servers()) <= 1 && len(n.directory.Others()) == 0 {
		return nil
	}
	return n.catalog.CanLose(n.id)
}

// A pushObserver implements catalog.Observer. It forwards catalog events to the node's components.
type pushObserver struct {
	hosted   *hosted.Registry
	pins     *rollout.Pins
	operator *rollout.Operator
	unpacker *unpack.Unpacker
}

// Check rejects pushes of blocked images and changes to pinned images.
func (o pushObserver) Check(v catalog.View, action catalog.Action) error {
	if err := o.pins.CheckPush(action); err != nil {
		return err
	}
	return o.hosted.CheckPins(v, action)
}

// Surround makes a client's deletion undoable.
func (o pushObserver) Surround(v catalog.View, action catalog.Action) (before, after []catalog.Action) {
	return o.hosted.Surround(v, action)
}

// Pushed records a push in the tag history, starts the hosted.on_push actions, and triggers layer unpacking on the
// servers.
func (o pushObserver) Pushed(ctx context.Context, put catalog.PutManifest, index uint64, node, user string) {
	o.hosted.RecordPush(ctx, put, index, node, user)
	repo := oci.Repository{Upstream: o.hosted.Prefix(), Path: put.Repository}
	o.operator.Pushed(repo, put.Descriptor.Digest, put.Tags, user)
	o.unpacker.Pushed(oci.Image{Repository: repo, Digest: put.Descriptor.Digest})
}

// Pulled records a pull for the retention rules.
func (o pushObserver) Pulled(repository string, d oci.Digest) { o.hosted.RecordPull(repository, d) }
