package snapshotter

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	continuity "github.com/containerd/continuity/fs"
	"github.com/containerd/continuity/sysx"
	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// checkSameFiles returns an error if mounting the unpacked layer would give different files than a normal pull. This
// can happen because the server unpacks each layer without the layers below it. The directories in lower must be
// ordered topmost first.
func checkSameFiles(layer p2pengineapi.Layer, lower []string) error {
	if layer.Whiteouts && len(lower) == 0 {
		return errors.New("the image's base layer contains whiteouts (file deletion markers), " +
			"so the engine must unpack it")
	}

	for _, path := range layer.ImplicitDirs {
		if err := checkImplicitDir(string(path), lower); err != nil {
			return fmt.Errorf("the layer has no tar entry for the directory %q: %w", path, err)
		}
	}
	return nil
}

// checkImplicitDir checks a directory that has no entry in the layer's tar file. The server gives such a directory
// default attributes, whereas containerd copies them from a lower layer. checkImplicitDir returns an error if the two
// would differ.
func checkImplicitDir(path string, lower []string) error {
	for _, dir := range lower {
		resolved, err := continuity.RootPath(filepath.Join(dir, mountPointName), path)
		if err != nil {
			return err
		}

		var stat unix.Stat_t
		switch err := unix.Lstat(resolved, &stat); {
		case isMissing(err):
			continue
		case err != nil:
			return err
		case stat.Mode&unix.S_IFMT != unix.S_IFDIR:
			return nil
		case stat.Mode&0o7777 != 0o755, stat.Uid != 0, stat.Gid != 0:
			return errors.New("a lower layer sets a different owner or mode on the directory")
		}
		return checkNoXattrs(resolved)
	}
	return nil
}

// checkNoXattrs returns an error if a directory has extended attributes that a container would see.
func checkNoXattrs(dir string) error {
	names, err := sysx.LListxattr(dir)
	for _, name := range names {
		if !strings.HasPrefix(name, "trusted.") && name != "security.selinux" {
			return errors.New("a lower layer sets extended attributes on the directory")
		}
	}
	return err
}
