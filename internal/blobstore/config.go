package blobstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

// A Config holds the location and the limits of a store.
type Config struct {
	Dir    string // directory of the store; created when it is missing
	Issuer string // id of this node, for the piece lists that the store computes

	MaxBytes      int64   // bytes of cached blobs, whole and partial; arriving blobs may exceed it; 0: no limit
	MaxHosted     int64   // bytes of hosted blobs and uploads; 0: no limit
	MinFreeBytes  int64   // free bytes of the file system below which no blob is cached; 0: none
	Floor         int64   // bytes of cached blobs that may stay below MinFreeBytes, besides those of Store.Keep
	MinFreeFloor  int64   // free bytes of the file system below which Floor has no effect
	MinFreeHosted int64   // free bytes of the file system below which pushes are rejected; 0: none
	HighMark      float64 // share of MaxBytes at which eviction starts; default 0.95
	LowMark       float64 // share of MaxBytes at which eviction stops; default 0.85

	ScrubInterval time.Duration // how long a verification stays valid; default 7 days
	ScrubRate     int64         // bytes per second verified in the background; default 2 MiB, 0: none
	SyncInterval  time.Duration // how often partial blobs and the index are written to disk; default 1 s
	PartialTTL    time.Duration // a partial blob that was not used for this time is deleted; default 24 h

	// The disk counts as hung when an operation takes this long and a probe does not complete either; default 3 s.
	HangTimeout time.Duration
	// It counts as frozen when it has hung for this long; default 30 s. Busy disks stall for seconds, and recover.
	FreezeTimeout time.Duration
	Syscalls      disk.Syscalls // default disk.Kernel; tests replace them

	ManifestCache  int64 // bytes of recently used manifests in memory; default 8 MiB
	MaxRecords     int   // number of records; default 50,000
	MaxRecordBytes int64 // bytes of the records; default 64 MiB

	MaxUpload    int64         // bytes of the largest blob that can be uploaded; 0: no limit
	MaxUploads   int           // uploads in progress, including abandoned ones; default 4096
	UploadExpiry time.Duration // an upload that was not used for this time is deleted; default 24 h

	// MayEvict returns the subset of the given blobs that the farm can spare. Run calls it before evicting, but it is
	// bypassed when a new blob needs space immediately. Nil allows all.
	MayEvict func(context.Context, []oci.Digest) []oci.Digest
	// OnEvict is called after a whole blob was evicted, or found deleted. It must not block. No lock is held.
	OnEvict func(oci.Digest)
	// OnSpare is like OnEvict, but for a blob that MayEvict approved and that is kept anyway, because it was pinned or
	// stored again in the meantime. It is also called when access to a blob is no longer denied.
	OnSpare func(oci.Digest)
	// OnCorrupt is called after a corrupt piece was found on disk, which leaves a partial blob without that piece.
	// piece is -1 if the whole blob was deleted, or may not be opened. No lock is held, so it may call the store.
	OnCorrupt func(d oci.Digest, piece int)
}

// Default returns the default Config for the data directory dir. It limits neither the cache size nor the free disk
// space.
func Default(dir string) Config {
	return Config{
		Dir: dir, HighMark: 0.95, LowMark: 0.85,
		ScrubInterval: 7 * 24 * time.Hour, ScrubRate: 2 << 20,
		SyncInterval: time.Second, PartialTTL: 24 * time.Hour, Syscalls: disk.Kernel{},
		HangTimeout: 3 * time.Second, FreezeTimeout: 30 * time.Second,
		ManifestCache: 8 << 20, MaxRecords: 50_000, MaxRecordBytes: 64 << 20,
		MaxUploads: 4096, UploadExpiry: 24 * time.Hour,
	}
}

// withDefaults returns a copy of c in which fields that are zero have their default, except for
// those where zero is a valid value.
func (c Config) withDefaults() Config {
	d := Default(c.Dir)
	c.HighMark = cmp.Or(c.HighMark, d.HighMark)
	c.LowMark = cmp.Or(c.LowMark, min(d.LowMark, c.HighMark))
	c.ScrubInterval = cmp.Or(c.ScrubInterval, d.ScrubInterval)
	c.SyncInterval = cmp.Or(c.SyncInterval, d.SyncInterval)
	c.PartialTTL = cmp.Or(c.PartialTTL, d.PartialTTL)
	c.HangTimeout = cmp.Or(c.HangTimeout, d.HangTimeout)
	c.FreezeTimeout = cmp.Or(c.FreezeTimeout, d.FreezeTimeout)
	c.Syscalls = cmp.Or(c.Syscalls, d.Syscalls)
	c.ManifestCache = cmp.Or(c.ManifestCache, d.ManifestCache)
	c.MaxRecords = cmp.Or(c.MaxRecords, d.MaxRecords)
	c.MaxRecordBytes = cmp.Or(c.MaxRecordBytes, d.MaxRecordBytes)
	c.MaxUploads = cmp.Or(c.MaxUploads, d.MaxUploads)
	c.UploadExpiry = cmp.Or(c.UploadExpiry, d.UploadExpiry)
	return c
}

// oversize returns size for a blob that is larger than the cache, and otherwise 0.
func (c Config) oversize(size int64) int64 {
	if c.MaxBytes > 0 && size > c.MaxBytes {
		return size
	}
	return 0
}

// Validate returns an error that lists every invalid field, or nil. A field that is zero counts as its default.
func (c Config) Validate() error {
	f := c.withDefaults()
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("blob store: "+format, args...))
		}
	}
	check(c.Dir != "", "directory is required")
	check(c.MaxBytes >= 0, "size limit %d is negative", c.MaxBytes)
	check(c.MaxHosted >= 0, "size limit %d for hosted blobs is negative", c.MaxHosted)
	check(c.MinFreeBytes >= 0 && c.MinFreeHosted >= 0,
		"minimum free space must not be negative, got %d for the cache and %d for hosted blobs",
		c.MinFreeBytes, c.MinFreeHosted)
	check(c.Floor >= 0 && c.MinFreeFloor >= 0,
		"the cache floor and its minimum free space must not be negative, got %d and %d",
		c.Floor, c.MinFreeFloor)
	check(f.HighMark > 0 && f.HighMark <= 1, "high watermark %v must be greater than 0 and at most 1", f.HighMark)
	check(f.LowMark > 0 && f.LowMark <= f.HighMark,
		"low watermark %v must be greater than 0 and must not exceed the high watermark %v",
		f.LowMark, f.HighMark)
	check(c.ScrubRate >= 0, "scrub rate %d is negative", c.ScrubRate)
	for name, v := range map[string]time.Duration{
		"scrub interval": f.ScrubInterval, "sync interval": f.SyncInterval,
		"partial blob retention time": f.PartialTTL,
		"time to keep uploads":        f.UploadExpiry, "hang timeout": f.HangTimeout, "freeze timeout": f.FreezeTimeout,
	} {
		check(v > 0, "%s must be positive, got %v", name, v)
	}
	check(f.ManifestCache > 0 && f.MaxRecords > 0 && f.MaxRecordBytes > 0, "cache limits must be positive")
	check(c.MaxUpload >= 0 && f.MaxUploads > 0, "upload limits must not be negative")
	return errors.Join(errs...)
}
