// Package baddisk is a real disk that a test can freeze, slow down or fill. It goes into blobstore.Config.Syscalls, and also
// works in virtual time. Goroutines may share a Disk.
package baddisk

import (
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
)

// A Disk passes system calls to the kernel. The zero value has no fault.
type Disk struct {
	disk.Kernel

	mu        sync.Mutex
	thawed    chan struct{} // nil unless the disk is frozen
	rate      int64         // bytes a second; 0 means no limit
	busyUntil time.Time
	isFull    bool
}

// Freeze makes all changes wait for Repair, as fsfreeze does. Reads still work.
func (d *Disk) Freeze() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.thawed == nil {
		d.thawed = make(chan struct{})
	}
}

// Limit lets all writes share rate bytes a second.
func (d *Disk) Limit(rate int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.rate = rate
}

// Fill makes writes fail with ENOSPC.
func (d *Disk) Fill() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isFull = true
}

// Repair ends all faults.
func (d *Disk) Repair() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.thawed != nil {
		close(d.thawed)
	}
	d.thawed, d.rate, d.isFull = nil, 0, false
}

func (d *Disk) awaitThaw() {
	d.mu.Lock()
	thawed := d.thawed
	d.mu.Unlock()
	if thawed != nil {
		<-thawed
	}
}

// Open implements disk.Syscalls.
func (d *Disk) Open(root *os.Root, name string, flag int) (*os.File, error) {
	if flag&os.O_CREATE != 0 {
		d.awaitThaw()
	}
	return d.Kernel.Open(root, name, flag)
}

// WriteAt implements disk.Syscalls.
func (d *Disk) WriteAt(f *os.File, off int64, parts ...[]byte) error {
	d.awaitThaw()
	done, isFull := d.schedule(disk.TotalSize(parts))
	if isFull {
		return &os.PathError{Op: "write", Path: f.Name(), Err: syscall.ENOSPC}
	}
	time.Sleep(time.Until(done))
	return d.Kernel.WriteAt(f, off, parts...)
}

// schedule returns when a write of n bytes ends, behind the earlier ones.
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
	d.awaitThaw()
	return d.Kernel.Truncate(f, size)
}

// Rename implements disk.Syscalls.
func (d *Disk) Rename(root *os.Root, from, to string) error {
	d.awaitThaw()
	return d.Kernel.Rename(root, from, to)
}

// Sync implements disk.Syscalls. It only waits for the thaw: no test of a bad disk cuts the power.
func (d *Disk) Sync(*os.File) error {
	d.awaitThaw()
	return nil
}
