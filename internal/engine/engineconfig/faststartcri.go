package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// criFlags are p2pengine's flags when the engine is containerd. 65532 is the user ID of the node's pod in Kubernetes.
const criFlags = "--engine-socket=" + containerdSocket + " --node-user=65532"

// snapshotterDirPrefix is the prefix of containerd's default snapshotter directory names.
const snapshotterDirPrefix = "io.containerd.snapshotter.v1."

// IsOtherSnapshotter reports whether dir, the image file system reported by CRI, belongs to a snapshotter other than
// p2pengine. It uses the directory because containerd 2 does not report the name of its default snapshotter.
func IsOtherSnapshotter(dir string) bool {
	name, hasName := strings.CutPrefix(filepath.Base(dir), snapshotterDirPrefix)
	return hasName && name != Snapshotter
}

// CanMapIDs reports whether the kernel supports id-mapped mounts for overlayfs and EROFS. root is the host's root
// directory.
func CanMapIDs(root string) bool {
	release, _ := os.ReadFile(filepath.Join(root, "/proc/sys/kernel/osrelease")) // CheckSupport reports the error
	return checkVersion("Linux", string(release), 5, 19) == nil
}

// checkCRI returns nil if the running CRI plugin keeps its images in the snapshotter.
func (f FastStart) checkCRI(ctx context.Context) error {
	dirs, err := criImageDirs(ctx, f.Engine.Socket)
	if err != nil {
		return err
	}

	for _, dir := range []string{SnapshotterDir, snapshotterDirPrefix + Snapshotter} { // early 1.7 ignores exports.root
		if slices.ContainsFunc(dirs, func(active string) bool { return strings.Contains(active, dir) }) {
			return nil
		}
	}
	return errors.New("containerd's CRI plugin is not using the snapshotter " + Snapshotter)
}

// releaseCRI prepares the CRI plugin for the removal of the snapshotter. It fails if pods exist, because containerd
// could not delete their containers afterwards.
//
// It also removes images that lack their original layers. No other snapshotter could unpack these images, and the
// kubelet would not pull them again.
func (f FastStart) releaseCRI(ctx context.Context) error {
	containers, err := f.ctr(ctx, "containers", "list", "--quiet")
	if err != nil {
		return fmt.Errorf("containerd must be running to turn fast start off: %w", err)
	}
	if containers != "" {
		return errors.New("containerd still has pods, which cannot be removed once fast start is off: " +
			"drain the node, stop the kubelet, and run crictl rmp --all --force")
	}

	incomplete, err := f.incompleteImages(ctx)
	if err != nil || len(incomplete) == 0 {
		return err
	}

	_, err = f.ctr(ctx, append([]string{"images", "delete", "--sync"}, incomplete...)...)
	return err
}

// checkImagesAreComplete returns an error if any existing image lacks its original layers. The snapshotter could not
// unpack such an image, and the kubelet would not pull it again.
func (f FastStart) checkImagesAreComplete(ctx context.Context) error {
	incomplete, err := f.incompleteImages(ctx)
	if err != nil || len(incomplete) == 0 {
		return err
	}
	return fmt.Errorf("these images lack their original layers, so they cannot run after the snapshotter changes: %s; "+
		"remove them with crictl rmi", strings.Join(incomplete, ", "))
}

// incompleteImages returns the names of the images that lack their original layers.
func (f FastStart) incompleteImages(ctx context.Context) (names []string, err error) {
	images, err := f.ctr(ctx, "images", "check")
	for line := range strings.Lines(images) {
		if columns := strings.Fields(line); len(columns) > 3 && columns[3] == "incomplete" { // REF TYPE DIGEST STATUS
			names = append(names, columns[0])
		}
	}
	return names, err
}

// ctr runs containerd's client in the CRI namespace.
func (f FastStart) ctr(ctx context.Context, args ...string) (string, error) {
	out, err := output(ctx, append([]string{"ctr", "--address", f.Engine.Socket, "--namespace", "k8s.io"}, args...)...)
	return strings.TrimSpace(string(out)), err
}
