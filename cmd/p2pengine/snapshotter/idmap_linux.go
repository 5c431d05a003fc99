package snapshotter

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// isChownedCopy reports whether a committed snapshot is already owned by the root user of the container's user
// namespace. uidMap is a comma-separated list of container:host:size ranges.
//
// If the snapshotter is not configured with the remap-ids capability, containerd copies the image and changes the
// copy's ownership itself. However, containerd still passes the ID mapping to the snapshotter. Using an ID-mapped mount
// for such a copy would shift the IDs twice.
func (s *Snapshotter) isChownedCopy(ctx context.Context, name, uidMap string) bool {
	if uidMap == "" {
		return false
	}
	var root unix.Stat_t
	dir, err := s.directory(ctx, name)
	if err == nil {
		err = unix.Stat(filepath.Join(dir, mountPointName), &root)
	}
	return err == nil && strings.Contains(","+uidMap, fmt.Sprintf(",0:%d:", root.Uid))
}
