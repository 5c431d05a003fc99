package blobstore

import (
	"log/slog"
	"sync"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Usage is a snapshot of the store's disk usage. Sizes are in bytes.
type Usage struct {
	Blobs        int    // number of committed blobs
	Bytes        int64  // total size of committed blobs
	Hosted       int    // number of hosted blobs
	HostedBytes  int64  // total size of hosted blobs; not counted against MaxBytes
	Quarantined  int    // number of hosted blobs that are damaged or unreadable; not counted above
	Partials     int    // number of partial blobs, open or closed
	PartialBytes int64  // total size of the pieces stored for partial blobs
	Uploads      int    // number of client uploads in progress
	UploadBytes  int64  // total size of client and peer uploads
	MaxBytes     int64  // Config.MaxBytes
	Oversize     int64  // size of the last blob larger than MaxBytes; 0 if none in the past day
	FreeBytes    int64  // free file system space; -1 if unknown
	Alarm        string // why blobs cannot be stored; empty if healthy
}

// Usage returns the store's current disk usage and alarm.
func (s *Store) Usage() Usage {
	u := Usage{MaxBytes: s.cfg.MaxBytes, Oversize: s.space.LastOversize(), Alarm: s.alarm.message()}
	if s.IsHung() {
		u.Alarm = "the disk that holds " + s.cfg.Dir + " is unresponsive, so this node cannot store blobs"
	}

	s.blobs.mu.RLock()
	u.Blobs = len(s.blobs.entries)
	u.Bytes = s.blobs.bytes
	u.Hosted = len(s.blobs.hosted)
	u.HostedBytes = s.blobs.hostedBytes
	s.blobs.mu.RUnlock()

	s.blobs.EachQuarantined(func(oci.Digest, int64) bool {
		u.Quarantined++
		return true
	})
	u.Partials, u.PartialBytes = s.partials.total()
	u.Uploads, u.UploadBytes, _ = s.uploads.Total()

	free, err := s.dir.Free()
	if err != nil {
		free = -1
	}
	u.FreeBytes = free

	return u
}

// Keep replaces the set of blobs that are protected from eviction. The set may include blobs that are not stored yet.
// Only the map's keys are used, and the caller must not modify the map afterwards.
func (s *Store) Keep(blobs map[oci.Digest]int64) { s.space.Keep(blobs) }

// IsKept reports whether Keep protects a blob.
func (s *Store) IsKept(d oci.Digest) bool { return s.space.IsKept(d) }

// Capacity returns the maximum cache size in bytes, given the current free disk space.
func (s *Store) Capacity() int64 { return s.space.Capacity() }

// MakeRoom evicts blobs to make room for n bytes of temporary data on the store's file system. It returns an error if
// it cannot free enough space.
func (s *Store) MakeRoom(n int64) error {
	release, err := s.space.Reserve(n, oci.Digest{})
	release()
	return err
}

// ReceivedBytes returns how many bytes of a partial blob are on disk. It returns 0 unless the blob is being fetched.
func (s *Store) ReceivedBytes(d oci.Digest) int64 {
	s.partials.mu.RLock()
	p := s.partials.open[d]
	s.partials.mu.RUnlock()
	if p == nil {
		return 0
	}
	return p.diskBytes()
}

// An alarm holds the reason why the store cannot write to the disk.
type alarm struct {
	log *slog.Logger

	mu   sync.Mutex
	text string // empty if no alarm is raised
}

// raise sets the alarm, which stays set until clear is called. It logs the problem only if the alarm was not already
// set.
func (a *alarm) raise(problem string, cause error) {
	text := problem + ": " + cause.Error()
	a.mu.Lock()
	first := a.text == ""
	a.text = text
	a.mu.Unlock()
	if first {
		a.log.Error("cannot write to the disk", slog.String("alarm", text))
	}
}

func (a *alarm) clear() {
	a.mu.Lock()
	was := a.text
	a.text = ""
	a.mu.Unlock()
	if was != "" {
		a.log.Info("the disk is writable again")
	}
}

func (a *alarm) message() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.text
}
