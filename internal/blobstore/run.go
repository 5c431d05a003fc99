package blobstore

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/support/chans"
)

const (
	evictInterval   = 10 * time.Second // how often cleanUp runs, unless woken early
	pendingInterval = time.Minute      // how often savePending runs
)

// Run performs background maintenance: saving partial blobs and the index, evicting blobs, deleting expired content and
// scrubbing. It returns ctx.Err() once ctx is done and all work has stopped. Disk errors raise an alarm but do not stop
// Run.
func (s *Store) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return every(ctx, s.cfg.SyncInterval, nil, s.save) })
	g.Go(func() error { return every(ctx, evictInterval, s.evictSoon, func() { s.cleanUp(ctx) }) })
	g.Go(func() error { return every(ctx, pendingInterval, nil, s.blobs.savePending) })
	g.Go(func() error { return s.partials.verifyResumed(ctx) })
	if s.cfg.ScrubRate > 0 {
		g.Go(func() error { return s.scrubber.run(ctx) })
	}
	return g.Wait()
}

// every calls work once per interval, and whenever wake is signalled, until ctx is done. wake may be nil.
func every(ctx context.Context, interval time.Duration, wake <-chan struct{}, work func()) error {
	tick := time.NewTicker(interval)
	defer tick.Stop()

	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		case <-wake:
		}
		work()
	}
}

// wakeEviction makes Run call cleanUp soon. It does not block.
func (s *Store) wakeEviction() {
	chans.Notify(s.evictSoon)
}

// save flushes partial blobs and the index, replacing the index if it is corrupt. Disk errors raise an alarm.
func (s *Store) save() {
	defer s.dir.Watch()() // monitor index I/O for hangs, since it bypasses s.dir

	s.partials.save()

	if s.index.IsCorrupt() {
		if err := s.rebuildIndex(); err != nil {
			s.alarm.raise("cannot recreate the index", err)
			return
		}
	}

	// Ignore ErrUnavailable, because a failure to open or rebuild the index has already raised an alarm.
	if err := s.index.Flush(); err != nil && !errors.Is(err, index.ErrUnavailable) {
		s.alarm.raise("cannot write the index", err)
	}
}

// rebuildIndex replaces a corrupt index file and repopulates it with the blob entries and piece lists held in memory.
// Everything else in the old index is lost.
func (s *Store) rebuildIndex() error {
	if err := s.index.Recreate(); err != nil {
		return err
	}

	for _, e := range append(s.blobs.all(), s.blobs.list(s.blobs.denied)...) {
		s.blobs.saveLater(e)
		e.mu.Lock()
		l := e.list
		e.mu.Unlock()
		if l != nil {
			s.blobs.checker.saveList(l)
		}
	}

	s.blobs.savePending()
	return nil
}

// cleanUp deletes expired partial blobs and uploads, detects external changes to blob files, and runs eviction. It also
// clears the alarm once the disk is writable again.
func (s *Store) cleanUp(ctx context.Context) {
	s.partials.expire()
	s.uploads.Expire()
	s.blobs.forgetDeleted()
	s.blobs.retryDenied()
	s.blobs.refreshHardLinks()
	s.space.Evict(ctx)

	if s.alarm.message() != "" && s.isDiskWritable() {
		s.alarm.clear()
		s.partials.rejecting.Store(false)
	}

	s.index.FlushIfFull()
}

// isDiskWritable reports whether a new blob could be stored. It checks the free space, writes and deletes a small file,
// and opens the index again if necessary.
func (s *Store) isDiskWritable() bool {
	if s.space.Full() {
		return false
	}
	name, err := s.dir.WriteTemp(partialDir, make([]byte, 64<<10))
	if err != nil {
		return false
	}
	return s.dir.Remove(name) == nil && s.index.Reopen()
}
