// Package snapshotter is a containerd snapshotter that mounts unpacked layers (ADR 37).
//
// It is containerd's overlay snapshotter with one more step. When an engine prepares a snapshot for a layer, the
// snapshotter requests the unpacked form from its node. If that arrives and passes the checks, it becomes the snapshot,
// and the engine skips the layer. In every other case the engine unpacks the layer as usual.
//
// An unpacked layer is trusted because one farm's servers vouch for it. When the tokens change, no new snapshot may use
// it until the new farm has confirmed it.
//
// The state of a snapshot is in its directory, so containerd's garbage collection removes it too:
//
//	snapshots/ID/layer.erofs     the unpacked layer, complete and verified: a hard link to the node's file, or a copy
//	snapshots/ID/fs              its mount point
//	snapshots/ID/farm.json       the farm that vouches for it
//	snapshots/ID/pending         the snapshot was committed before its layer had arrived
//	snapshots/ID/links.json      the inode numbers of its hard links
//
// The package needs Linux, and root.
package snapshotter

import (
	"context"
	"io"
	"os"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// A Node is the p2pd of this host. adminclient.Client describes the methods.
type Node interface {
	OpenLayer(ctx context.Context, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, io.ReadCloser, error)
	LayerMounted(ctx context.Context, q p2pengineapi.LayerQuery) error
	Farm(ctx context.Context) (string, error)
}

// Config configures a Snapshotter.
type Config struct {
	Dir string // for all snapshots; containerd must see it under the same path
	// The node's data directory, whose files are hard-linked; only root may be able to replace it.
	NodeDir          string
	Socket           string // where the Snapshotter listens
	ContainerdSocket string // for original layers, and to withdraw a layer whose download has failed
	OriginalLayers   engineconfig.OriginalLayers
	InodeNumbers     string // StableInodes or SmallInodes. Default "": stable under CRI, otherwise small
}

// The values of Config.InodeNumbers. Over several file systems, overlayfs cannot give both.
const (
	StableInodes = "stable" // xino=on: a directory keeps its number, but numbers need 64 bits
	SmallInodes  = "small"  // a directory gets a new number when the kernel drops it from its cache
)

// purgedName is the file by which Purge tells the running p2pengine that fast start is being turned off.
const purgedName = "purged"

// IsPurged reports whether Purge has run since the Snapshotter in dir was opened.
func IsPurged(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, purgedName))
	return err == nil
}
