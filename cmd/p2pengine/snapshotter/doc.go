// Package snapshotter is a containerd snapshotter that mounts unpacked layers (ADR 37).
//
// It is containerd's overlay snapshotter with one more step. When an engine prepares a snapshot for a layer, the snapshotter asks its
// node for the unpacked form. If that arrives and is right, it becomes the snapshot, and the engine skips the layer. In every other
// case the engine unpacks the layer as usual.
//
// All state is in the directory of a snapshot, so containerd's garbage collection removes it too:
//
//	snapshots/ID/layer.erofs     the unpacked layer, complete and verified
//	snapshots/ID/fs              its mount point
//	snapshots/ID/original.json   exists until the engine has the original layer
//
// The package needs Linux, and root.
package snapshotter

import (
	"context"
	"io"

	"github.com/pullonce/pullonce/internal/rollout/engineapi"
)

// A Node is the p2pd of this host. adminapi.Client describes the methods.
type Node interface {
	OpenLayer(ctx context.Context, q engineapi.LayerQuery) (engineapi.Layer, io.ReadCloser, error)
	LayerMounted(ctx context.Context, q engineapi.LayerQuery) error
}

// Config has the paths of a Snapshotter.
type Config struct {
	Dir              string // for all snapshots; containerd must see it under the same path
	Socket           string // where the Snapshotter listens
	ContainerdSocket string // for the content store
}
