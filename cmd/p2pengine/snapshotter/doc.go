// Package snapshotter is a containerd snapshotter that mounts unpacked layers (ADR 37).
//
// [Snapshotter] extends containerd's overlay snapshotter. When an engine prepares a snapshot for a layer, the
// snapshotter requests the unpacked form from its [Node]. If it arrives and passes verification, it becomes the
// snapshot and the engine skips the layer. Otherwise, the engine unpacks the layer as usual. Start reading at [Open]
// and [Snapshotter.Prepare].
//
// An unpacked layer is trusted only in the farm whose servers produced it. After the tokens change, new snapshots
// cannot use the layer until the new farm has verified it.
//
// Each snapshot keeps its state in its own directory, so that containerd's garbage collector removes both together:
//
//	snapshots/ID/layer.erofs     the unpacked layer, complete and verified: a hard link to the node's file, or a copy
//	snapshots/ID/fs              its mount point
//	snapshots/ID/farm.json       the farm that vouches for it
//	snapshots/ID/pending         the snapshot was committed before its layer had arrived
//	snapshots/ID/links.json      the inode numbers of its hard links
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
	// NodeDir is the node's data directory, from which layers are hard-linked. Users other than root must not be able
	// to replace it.
	NodeDir          string
	Socket           string // where the Snapshotter listens
	ContainerdSocket string // used to store original layers and to remove failed layers
	OriginalLayers   engineconfig.OriginalLayers
	InodeNumbers     string // StableInodes or SmallInodes; defaults to stable under CRI, otherwise small
}

// Values for Config.InodeNumbers. When layers are on different file systems, overlayfs cannot provide inode numbers
// that are both stable and small.
const (
	StableInodes = "stable" // xino=on: a directory keeps its number, but numbers need 64 bits
	SmallInodes  = "small"  // a directory gets a new number when the kernel drops it from its cache
)

// purgedName is the marker file that Purge creates to tell the running p2pengine that fast start is being disabled.
const purgedName = "purged"

// IsPurged reports whether Purge has run since the Snapshotter in dir was opened.
func IsPurged(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, purgedName))
	return err == nil
}
