package blobstore

import (
	"log/slog"
	"sync"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Usage describes what the store holds at the moment.
type Usage struct {
	Blobs        int    // whole blobs
	Bytes        int64  // of whole blobs
	Hosted       int    // whole blobs that are hosted
	HostedBytes  int64  // of hosted blobs; they do not count against MaxBytes
	Partials     int    // partial blobs, open or not
	PartialBytes int64  // of the pieces of partial blobs on disk
	Uploads      int    // uploads of clients in progress
	UploadBytes  int64  // of all uploads
	MaxBytes     int64  // Config.MaxBytes
	Oversize     int64  // size of the last blob larger than MaxBytes; 0 if there was none in the last day
	FreeBytes    int64  // of the file system; -1 when it cannot be determined
	Alarm        string // why blobs cannot be stored; "" when they can
}

// Usage returns the number and the size of the blobs and uploads in the store, the free disk space, and the current
// alarm. FreeBytes is -1 when the free space cannot be read.
func (s *Store) Usage() Usage {
	u := Usage{MaxBytes: s.cfg.MaxBytes, Oversize: s.space.LastOversize(), Alarm: s.alarm.message()}
	if s.Hangs() {
		u.Alarm = "the disk that holds " + s.cfg.Dir + " is unresponsive, so this node cannot store blobs"
	}
	s.blobs.mu.RLock()
	u.Blobs, u.Bytes = len(s.blobs.entries), s.blobs.bytes
	u.Hosted, u.HostedBytes = len(s.blobs.hosted), s.blobs.hostedBytes
	s.blobs.mu.RUnlock()
	u.Partials, u.PartialBytes = s.partials.total()
	u.Uploads, u.UploadBytes, _ = s.uploads.Total()
	free, err := s.dir.Free()
	if err != nil {
		free = -1
	}
	u.FreeBytes = free
	return u
}

// Keep replaces the set of blobs that are protected from eviction; they need not be stored yet. Only the map's keys are
// used. The caller must not modify the map afterwards.
func (s *Store) Keep(blobs map[oci.Digest]int64) { s.space.Keep(blobs) }

// Capacity returns how many bytes of cached blobs can stay on the disk, with the free space that it has now.
func (s *Store) Capacity() int64 { return s.space.Capacity() }

// MakeRoom evicts blobs until a temporary file beside the store can grow by n bytes. It fails when the disk stays too
// full.
func (s *Store) MakeRoom(n int64) error {
	release, err := s.space.Reserve(n, oci.Digest{})
	release()
	return err
}

// ArrivedBytes returns how many bytes of a partial blob are on disk. It returns 0 unless the blob is being fetched.
func (s *Store) ArrivedBytes(d oci.Digest) int64 {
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
	text string // "" while all is well
}

// raise sets the alarm's text to problem and cause. The alarm stays until clear is called. Only the first alarm after
// clear is logged.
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

// clear ends the alarm, if there is one, and logs that.
func (a *alarm) clear() {
	a.mu.Lock()
	was := a.text
	a.text = ""
	a.mu.Unlock()
	if was != "" {
		a.log.Info("the disk is writable again")
	}
}

// message returns the text of the alarm, or "" when there is none.
func (a *alarm) message() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.text
}
