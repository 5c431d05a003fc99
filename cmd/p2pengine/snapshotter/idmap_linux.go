package snapshotter

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// isChownedCopy reports whether a committed snapshot is already owned by a user namespace's root user. uidMap is a
// comma-separated list of container:host:size ranges.
//
// Unless the snapshotter is configured with the remap-ids capability, containerd copies the image and changes its
// ownership. It still passes the mapping, so an ID-mapped mount would shift the IDs a second time.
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
