package main

import (
	"cmp"
	"fmt"
	"syscall"

	"github.com/dustin/go-humanize"
)

// A spaceCheck keeps a pull from filling the disk of the host's workload. No manifest has the size of unpacked layers, so it estimates.
type spaceCheck struct {
	dir    string  // "": the engine's own answer
	factor float64 // needed bytes for each compressed byte; 0: no check
}

// check returns an error unless the engine has space for layers with so many compressed bytes.
func (c spaceCheck) check(s setup, compressedBytes int64) error {
	if c.factor <= 0 {
		return nil
	}
	dir := cmp.Or(c.dir, s.storageDir)
	var fs syscall.Statfs_t
	if err := syscall.Statfs(dir, &fs); err != nil {
		return fmt.Errorf("read the free space of the engine in %s: %w (see --storage-dir of p2pengine)", dir, err)
	}
	free, needed := fs.Bavail*uint64(fs.Bsize), uint64(c.factor*float64(compressedBytes))
	if free < needed {
		return fmt.Errorf("not enough space for the engine: the image needs about %s, and %s has %s free",
			humanize.IBytes(needed), dir, humanize.IBytes(free))
	}
	return nil
}
