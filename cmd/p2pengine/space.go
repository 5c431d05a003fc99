package main

import (
	"cmp"
	"errors"
	"fmt"
	"syscall"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/cmd/p2pengine/snapshotter"
)

// A spaceCheck prevents pulls from filling the host's disk. It estimates the space that a pull needs, because manifests
// do not record unpacked layer sizes.
type spaceCheck struct {
	dir            string  // defaults to the directory that the engine reports
	snapshotterDir string  // empty if fast start is disabled
	factor         float64 // free bytes required per compressed byte; 0 disables the check
}

// dirs returns the directories that a pull writes to. They can be on different disks.
func (c spaceCheck) dirs(s setup) []string {
	dirs := []string{cmp.Or(c.dir, s.storageDir)}
	if c.snapshotterDir != "" {
		dirs = append(dirs, c.snapshotterDir)
	}
	return dirs
}

// check returns an error if any directory that a pull writes to has less than c.factor times compressedBytes free. It
// also returns an error while fast start is being disabled.
func (c spaceCheck) check(s setup, compressedBytes int64) error {
	// After a purge, reject pulls until p2pengine restarts, so that the worker does not download the purged images
	// again.
	if c.snapshotterDir != "" && snapshotter.IsPurged(c.snapshotterDir) {
		return errors.New("cannot pull images while fast start is being turned off: " +
			"if you did not mean to turn it off, restart p2pengine")
	}

	if c.factor <= 0 {
		return nil
	}

	for _, dir := range c.dirs(s) {
		if err := checkFree(dir, uint64(c.factor*float64(compressedBytes))); err != nil {
			return err
		}
	}
	return nil
}

func checkFree(dir string, needed uint64) error {
	var fs syscall.Statfs_t
	if err := syscall.Statfs(dir, &fs); err != nil {
		return fmt.Errorf("cannot check the engine's free space in %s: %w (see p2pengine's --storage-dir flag)",
			dir, err)
	}

	free := fs.Bavail * uint64(fs.Bsize)
	if free < needed {
		return fmt.Errorf("not enough space for the engine: the image needs about %s, and %s has %s free",
			humanize.IBytes(needed), dir, humanize.IBytes(free))
	}
	return nil
}
