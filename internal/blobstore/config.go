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

// A Config specifies a store's location and limits. Sizes are in bytes.
type Config struct {
	Dir    string // data directory; created if missing
	Issuer string // this node's ID, recorded in the piece lists it computes

	// CacheOnly means that this node stores no replicas. A blob with unreadable metadata then counts as cached and can
	// be evicted, unless the index lists it as hosted. The default is false.
	CacheOnly bool

	MaxBytes      int64   // cache size limit, including partial blobs; active downloads may exceed it; 0 is unlimited
	MaxHosted     int64   // maximum total size of hosted blobs and uploads; 0 is unlimited
	MinFreeBytes  int64   // disk space that the cache must leave free; 0 disables the check
	Floor         int64   // cache size allowed even if free space is below MinFreeBytes; excludes Store.Keep blobs
	MinFreeFloor  int64   // free disk space below which Floor has no effect
	MinFreeHosted int64   // free disk space below which pushes are rejected; 0 disables the check
	HighMark      float64 // fraction of MaxBytes at which eviction starts; default 0.95
	LowMark       float64 // fraction of MaxBytes at which eviction stops; default 0.85

	ScrubInterval time.Duration // how long a verification stays valid; default 7 days
	ScrubRate     int64         // background verification rate in bytes/s; 0 disables it; Default sets 2 MiB/s
	SyncInterval  time.Duration // how often partial blobs and the index are written to disk; default 1 s
	PartialTTL    time.Duration // how long an unused partial blob is kept; default 24 h

	// HangTimeout is how long a disk operation may block before the store suspects a hang. The disk is considered hung
	// if a test write also blocks. The default is 3 s.
	HangTimeout time.Duration
	// FreezeTimeout is how long the disk must remain hung before Store.IsPersistentlyHung reports true. The default is
	// 30 s, because a busy disk can stall for several seconds and then recover.
	FreezeTimeout time.Duration
	Syscalls      disk.Syscalls // replaced in tests; default disk.Kernel

	ManifestCache  int64 // size of the in-memory manifest cache; default 8 MiB
	MaxRecords     int   // maximum number of records; default 150,000
	MaxRecordBytes int64 // maximum total size of records; default 64 MiB

	MaxBlobSize  int64         // maximum size of a client upload; 0 is unlimited
	MaxUploads   int           // maximum number of client uploads, including abandoned uploads; default 4096
	UploadExpiry time.Duration // how long an unused upload is kept; default 24 h

	// FreeableHosted returns the size of the hosted blobs that FreeHosted could delete. FreeHosted deletes some of
	// them until missing returns 0, if that is possible. It is the last resort when hosted data does not fit. Both
	// are called with no locks held, and may be nil.
	FreeableHosted func() int64
	FreeHosted     func(missing func() int64)
	// MayEvict returns the subset of the given blobs that the farm allows this node to evict. Run calls it before
	// evicting. It is not called when a new blob needs space immediately. If MayEvict is nil, any blob may be evicted.
	MayEvict func(context.Context, []oci.Digest) []oci.Digest
	// OnEvict is called after a committed blob is evicted or its file is found to be missing. It is called with no
	// locks held and must not block.
	OnEvict func(oci.Digest)
	// OnRetain is called when the store keeps a blob that MayEvict approved for eviction, for example because the blob
	// has since been pinned. It is also called when an inaccessible or quarantined blob is restored. It is
	// called with no locks held and must not block.
	OnRetain func(oci.Digest)
	// OnCorrupt is called when a corrupt piece is found on disk. The piece argument is the piece number, or -1 if the
	// number is unknown or the file is inaccessible. The remaining pieces are normally kept as a partial blob. No lock
	// is held, so OnCorrupt may call the store.
	OnCorrupt func(d oci.Digest, piece int)
}

// Default returns the default Config for the data directory dir. It sets no cache size limit and no minimum free space.
func Default(dir string) Config {
	return Config{
		Dir:            dir,
		HighMark:       0.95,
		LowMark:        0.85,
		ScrubInterval:  7 * 24 * time.Hour,
		ScrubRate:      2 << 20,
		SyncInterval:   time.Second,
		PartialTTL:     24 * time.Hour,
		Syscalls:       disk.Kernel{},
		HangTimeout:    3 * time.Second,
		FreezeTimeout:  30 * time.Second,
		ManifestCache:  8 << 20,
		MaxRecords:     150_000,
		MaxRecordBytes: 64 << 20,
		MaxUploads:     4096,
		UploadExpiry:   24 * time.Hour,
	}
}

// withDefaults returns a copy of c with defaults applied to unset fields, except where zero is a valid value.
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

// oversize returns size if it exceeds c.MaxBytes, and 0 otherwise.
func (c Config) oversize(size int64) int64 {
	if c.MaxBytes > 0 && size > c.MaxBytes {
		return size
	}
	return 0
}

// Validate applies defaults to a copy of c and returns an error listing all invalid fields, if any.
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
		"scrub interval":              f.ScrubInterval,
		"sync interval":               f.SyncInterval,
		"partial blob retention time": f.PartialTTL,
		"time to keep uploads":        f.UploadExpiry,
		"hang timeout":                f.HangTimeout,
		"freeze timeout":              f.FreezeTimeout,
	} {
		check(v > 0, "%s must be positive, got %v", name, v)
	}

	check(f.ManifestCache > 0 && f.MaxRecords > 0 && f.MaxRecordBytes > 0, "cache limits must be positive")
	check(c.MaxBlobSize >= 0 && f.MaxUploads > 0, "upload limits must not be negative")

	return errors.Join(errs...)
}
