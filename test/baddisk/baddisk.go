// Package baddisk simulates disk faults on top of a real directory. A test can freeze the disk, slow it down, fill it,
// or simulate a power failure.
//
// To use it, assign a Disk to blobstore.Config.Syscalls. A Disk works in both real and virtual time and is safe for
// concurrent use.
package baddisk

import (
	"cmp"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
)

// Size is the simulated capacity in bytes. By default, a Disk reports 80% of it as free, regardless of the real file
// system.
const Size = 100 << 30

// A Disk wraps the real system calls and injects faults into them. The zero value is a healthy disk.
type Disk struct {
	disk.Kernel

	mu        sync.Mutex
	thawed    chan struct{} // nil unless the disk is frozen
	rate      int64         // bytes per second; 0 means no limit
	busyUntil time.Time
	syncTime  time.Duration
	readTime  time.Duration
	readErr   error
	free      int64 // set by SetFree; 0 means the default
	size      int64 // set by Resize; 0 means that files use no space
	isFull    bool
	unsynced  map[string][]extent // keyed by file path
}

// An extent is a range of bytes in a file.
type extent struct{ from, to int64 }

// Freeze blocks all modifications until Repair is called. As with fsfreeze, reads still succeed.
func (d *Disk) Freeze() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.thawed == nil {
		d.thawed = make(chan struct{})
	}
}

// Limit caps the combined write throughput at rate bytes per second.
func (d *Disk) Limit(rate int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.rate = rate
}

// DelaySyncs adds a delay to each fsync.
func (d *Disk) DelaySyncs(delay time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.syncTime = delay
}

// DelayReads adds a delay to each ReadAt call. It does not affect sendfile.
func (d *Disk) DelayReads(delay time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.readTime = delay
}

// FailReads makes each ReadAt call fail with err. It does not affect sendfile.
func (d *Disk) FailReads(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.readErr = err
}

// Fill makes writes fail with ENOSPC.
func (d *Disk) Fill() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isFull = true
}

// Repair clears all faults. It does not undo SetFree or Resize.
func (d *Disk) Repair() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.thawed != nil {
		close(d.thawed)
	}
	d.thawed = nil
	d.rate = 0
	d.isFull = false
	d.syncTime = 0
	d.readTime = 0
	d.readErr = nil
}

// AwaitThaw blocks while the disk is frozen.
func (d *Disk) AwaitThaw() {
	d.mu.Lock()
	thawed := d.thawed
	d.mu.Unlock()
	if thawed != nil {
		<-thawed
	}
}

// Open implements disk.Syscalls. It denies access to a file with mode 0, even when the test runs as root.
func (d *Disk) Open(root *os.Root, name string, flag int) (*os.File, error) {
	if flag&os.O_CREATE == 0 {
		if info, err := root.Stat(name); err == nil && info.Mode() == 0 {
			return nil, &os.PathError{Op: "openat", Path: name, Err: syscall.EACCES}
		}
		return d.Kernel.Open(root, name, flag)
	}

	d.AwaitThaw()
	if _, err := root.Stat(name); err != nil || flag&os.O_TRUNC != 0 {
		d.markSynced(filepath.Join(root.Name(), name)) // discard the unsynced extents of the old file
	}
	return d.Kernel.Open(root, name, flag)
}

// Free implements disk.Syscalls.
func (d *Disk) Free(dir string) (int64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isFull {
		return 0, nil
	}
	if d.size > 0 {
		return max(0, d.size-blobBytes(dir)), nil
	}
	return cmp.Or(d.free, Size/5*4), nil
}

// Resize makes the disk report size bytes as free, less the current size of the blobs and uploads on it.
func (d *Disk) Resize(size int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.size = size
}

func blobBytes(dir string) (sum int64) {
	for _, pattern := range []string{"blobs/*/*/*", "partial/*", "uploads/*"} {
		files, _ := filepath.Glob(filepath.Join(dir, pattern))
		for _, file := range files {
			if info, err := os.Stat(file); err == nil {
				sum += info.Size()
			}
		}
	}
	return sum
}

// SetFree sets the free space that the disk reports. Later writes do not change the value.
func (d *Disk) SetFree(bytes int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.free = bytes
}

// ReadAt implements disk.Syscalls.
func (d *Disk) ReadAt(f *os.File, data []byte, off int64) error {
	d.mu.Lock()
	delay := d.readTime
	err := d.readErr
	d.mu.Unlock()

	time.Sleep(delay)
	if err != nil {
		return &os.PathError{Op: "read", Path: f.Name(), Err: err}
	}
	return d.Kernel.ReadAt(f, data, off)
}

// WriteAt implements disk.Syscalls.
func (d *Disk) WriteAt(f *os.File, off int64, parts ...[]byte) error {
	d.AwaitThaw()
	done, isFull := d.schedule(disk.TotalSize(parts))
	if isFull {
		return &os.PathError{Op: "write", Path: f.Name(), Err: syscall.ENOSPC}
	}
	time.Sleep(time.Until(done))

	d.mu.Lock()
	if d.unsynced == nil {
		d.unsynced = map[string][]extent{}
	}
	d.unsynced[f.Name()] = append(d.unsynced[f.Name()], extent{off, off + disk.TotalSize(parts)})
	d.mu.Unlock()

	return d.Kernel.WriteAt(f, off, parts...)
}

// schedule queues a write of n bytes and returns its completion time.
func (d *Disk) schedule(n int64) (done time.Time, isFull bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.rate == 0 || d.busyUntil.Before(time.Now()) {
		d.busyUntil = time.Now()
	}
	if d.rate > 0 {
		d.busyUntil = d.busyUntil.Add(time.Duration(n) * time.Second / time.Duration(d.rate))
	}
	return d.busyUntil, d.isFull
}

// Truncate implements disk.Syscalls.
func (d *Disk) Truncate(f *os.File, size int64) error {
	d.AwaitThaw()
	return d.Kernel.Truncate(f, size)
}

// Rename implements disk.Syscalls.
func (d *Disk) Rename(root *os.Root, from, to string) error {
	d.AwaitThaw()
	if err := d.Kernel.Rename(root, from, to); err != nil {
		return err
	}

	from, to = filepath.Join(root.Name(), from), filepath.Join(root.Name(), to)
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.unsynced, to)
	if writes := d.unsynced[from]; writes != nil {
		d.unsynced[to] = writes
		delete(d.unsynced, from)
	}
	return nil
}

// Sync implements disk.Syscalls. It marks the file's writes as durable but skips the real fsync, because power failures
// are only simulated; see ZeroUnsynced.
func (d *Disk) Sync(f *os.File) error {
	d.AwaitThaw()
	d.mu.Lock()
	delay := d.syncTime
	d.mu.Unlock()
	time.Sleep(delay)
	d.markSynced(f.Name())
	return nil
}

func (d *Disk) markSynced(path string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.unsynced, path)
}

// ZeroUnsynced simulates a power failure. The caller passes the content of the file at path, and ZeroUnsynced zeroes
// the bytes in content that were written but not synced. Size changes and renames are treated as immediately durable.
func (d *Disk) ZeroUnsynced(path string, content []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	size := int64(len(content))
	for _, written := range d.unsynced[path] {
		clear(content[min(written.from, size):min(written.to, size)])
	}
}
