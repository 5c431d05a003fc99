//go:build system

package snapshotter

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// A container in a user namespace owns its files, whether it uses an ID-mapped mount or a chowned copy of the image.
func TestSystemContainerInUserNamespaceOwnsItsFiles(t *testing.T) {
	if !engineconfig.CanMapIDs("/") {
		t.Skip("kernel does not support ID-mapped mounts")
	}

	// Include hostID in the range of container IDs, so that accidentally mapping an ID twice yields the wrong owner.
	const hostID, idMap = 100000, "0:100000:200000"
	h := newHost(t)
	ctx := t.Context()
	top, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("base", "x")), archiveOf(t, file("app", "y"))}})
	h.must(err)

	// Make a chowned copy, as containerd does for snapshotters that lack the remap-ids capability.
	key, chowned := h.key("remap"), h.key("chowned")
	mounts, err := h.Prepare(ctx, key, top)
	h.must(err)
	h.must(mount.WithTempMount(ctx, mounts, func(root string) error {
		h.must(os.Chown(root, hostID, hostID))
		return os.Chown(filepath.Join(root, "app"), hostID, hostID)
	}))
	h.must(h.Commit(ctx, chowned, key))

	for _, parent := range []string{top, chowned} {
		mounts, err := h.Prepare(ctx, h.key("container"), parent, snapshots.WithLabels(map[string]string{
			snapshots.LabelSnapshotUIDMapping: idMap,
			snapshots.LabelSnapshotGIDMapping: idMap,
		}))
		h.must(err)

		h.must(mount.WithTempMount(ctx, mounts, func(root string) error {
			for _, name := range []string{".", "app"} {
				var stat unix.Stat_t
				h.must(unix.Stat(filepath.Join(root, name), &stat))
				if stat.Uid != hostID || stat.Gid != hostID {
					t.Errorf("in a container based on snapshot %s, file %s has owner %d:%d; want UID and GID %d",
						parent, name, stat.Uid, stat.Gid, hostID)
				}
			}
			return nil
		}))
	}
}
