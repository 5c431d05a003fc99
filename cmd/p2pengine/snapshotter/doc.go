// Package snapshotter implements a containerd snapshotter that mounts layers already unpacked by the farm's servers
// (ADR 37).
//
// [Snapshotter] extends containerd's overlay snapshotter. When an engine prepares a snapshot for a layer, the
// snapshotter requests the unpacked layer from the local [Node], verifies it, and mounts it as the snapshot. The engine
// then skips that layer. If any step fails, the engine unpacks the layer as usual. Start reading at [Open] and
// [Snapshotter.Prepare].
//
// An unpacked layer is trusted only in the farm whose servers produced it. Replacing the tokens creates a new farm,
// which must verify the layer before new snapshots can use it.
//
// All state for a snapshot is stored in the snapshot's directory, so containerd's garbage collector removes it along
// with the snapshot:
//
//	snapshots/ID/layer.erofs     the verified unpacked layer (a hard link to the node's file, or a copy)
//	snapshots/ID/fs              the layer's mount point
//	snapshots/ID/farm.json       the farm that produced or verified the layer
//	snapshots/ID/pending         present if the snapshot was committed before the download finished
//	snapshots/ID/links.json      the inode numbers of the layer's hard-linked files
//
// The package requires Linux and root privileges.
package snapshotter

import (
	"context"
	"io"
	"os"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// A Node is a client for the local p2pd. Its methods are documented on adminclient.Client.
type Node interface {
	OpenLayer(ctx context.Context, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, io.ReadCloser, error)
	LayerMounted(ctx context.Context, q p2pengineapi.LayerQuery) error
	Farm(ctx context.Context) (string, error)
}

// Config configures a Snapshotter.
type Config struct {
	Dir string // snapshot root directory; containerd must see it at the same path
	// NodeDir is the node's data directory. The snapshotter creates hard links to the layers in it, so users other than
	// root must not be able to rename or replace the directory.
	NodeDir          string
	Socket           string // where the Snapshotter listens
	ContainerdSocket string // used to store original layers and to remove failed layers
	OriginalLayers   engineconfig.OriginalLayers
	InodeNumbers     string // StableInodes or SmallInodes; defaults to stable under CRI, otherwise small
}

// Values for Config.InodeNumbers. When layers are on different file systems, overlayfs cannot provide inode numbers
// that are both stable and small.
const (
	StableInodes = "stable" // directory inode numbers never change, but need 64 bits (xino=on)
	SmallInodes  = "small"  // a directory's inode number changes when the kernel evicts it from its cache
)

// purgedName is the marker file that Purge creates to tell the running p2pengine that fast start is being disabled.
const purgedName = "purged"

// IsPurged reports whether Purge has run since the Snapshotter in dir was opened.
func IsPurged(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, purgedName))
	return err == nil
}
