package node

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/unpack"
)

// openUnpacker creates the part that finds and makes unpacked layers.
func (n *Node) openUnpacker(self member.Member) {
	images := n.mirror.Images()
	n.unpacker = unpack.New(unpack.Parts{
		Self: self, Store: n.store, TempDir: n.cfg.DataDir, Members: n.gossip.Find, Lost: n.network.Lost, Conn: n.conn,
		Manifest: images.Manifest, Fetch: images.FetchForPeer, Announce: n.tracker.BlobChanged, Metrics: n.metrics,
	}, n.log)
}

// unpackedLayers implements registryapi.UnpackedLayers.
type unpackedLayers struct {
	*unpack.Unpacker
	*mirror.Mirror
}

// announceFastStart tells the farm by gossip whether this host mounts unpacked layers.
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
	if !q.Original && o.n.excludesFromFastStart(q.Image) {
		return fmt.Errorf("%w: the repository is in fast_start.exclude", oci.ErrNotFound)
	}
	return o.n.registry.handler.SendLayer(ctx, q, begin)
}

// excludesFromFastStart reports whether the engine must unpack an image itself. An agent in a pod needs that for its
// own image: after new tokens, a mounted layer starts no container until the agent has confirmed it.
func (n *Node) excludesFromFastStart(name string) bool {
	image, err := n.cfg.Registry.Names.Image(name)
	if err != nil {
		return false
	}
	return slices.ContainsFunc(n.cfg.FastStartExclude, func(text string) bool {
		excluded, err := n.cfg.Registry.Names.Image(text)
		return err == nil && excluded.Repository == image.Repository
	})
}

// LayerMounted implements adminserver.Layers.
func (o adminBackend) LayerMounted(q p2pengineapi.LayerQuery) { o.n.registry.handler.LayerMounted(q) }

// Farm implements adminserver.Layers.
func (o adminBackend) Farm() string { return o.n.trust.Farm() }
