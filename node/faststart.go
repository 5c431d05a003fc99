package node

import (
	"context"
	"io"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/faststart"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// attachFastStart adds the components that unpack layers and send them to the local snapshotter.
func (n *Node) attachFastStart() {
	images := n.mirror.Images()
	n.unpacker = unpack.New(unpack.Deps{
		Self:     n.self,
		Store:    n.store,
		TempDir:  n.cfg.DataDir,
		Members:  n.gossip.Find,
		Lost:     n.network.Lost,
		Conn:     n.conn,
		Manifest: images.Manifest,
		Fetch:    images.FetchForPeer,
		Announce: n.tracker.BlobChanged,
		Metrics:  n.metrics,
	}, n.log)

	n.layers = faststart.NewSender(faststart.Deps{
		Names:    n.cfg.Registry.Names,
		Listen:   n.cfg.Registry.Listen,
		Exclude:  n.cfg.FastStartExclude,
		Allow:    func(ctx context.Context, r auth.Request) error { return n.registry.handler.Allow(ctx, r) },
		Mirror:   n.mirror,
		Unpacker: n.unpacker,
		Pulls:    n.pulls,
	})

	n.cfg.Registry.OnLocalCredentials = n.layers.CacheCredentials
	n.unpacker.Register(n.peerServer)
	n.tasks = append(n.tasks, n.unpacker.Run)
}

// announceFastStart gossips whether this host mounts unpacked layers.
func (n *Node) announceFastStart(r p2pengineapi.Report) {
	mounts := r.FastStart && r.MountError == "" && !r.OtherSnapshotter
	if n.gossip.Self().FastStart != mounts {
		n.directory.announce(func(m *member.Member) { m.FastStart = mounts })
	}
}

// SendLayer implements adminserver.Layers.
func (o adminBackend) SendLayer(
	ctx context.Context, q p2pengineapi.LayerQuery, begin func(p2pengineapi.Layer) io.Writer,
) error {
	return o.n.layers.SendLayer(ctx, q, begin)
}

// LayerMounted implements adminserver.Layers.
func (o adminBackend) LayerMounted(q p2pengineapi.LayerQuery) { o.n.layers.LayerMounted(q) }

// Farm implements adminserver.Layers.
func (o adminBackend) Farm() string { return o.n.trust.Origin() }
