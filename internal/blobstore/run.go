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
	evictInterval   = 10 * time.Second // between two runs of cleanUp, unless it is woken early
	pendingInterval = time.Minute      // between two calls of savePending
)

// Run does the store's background work: it writes partial blobs and the index to disk, evicts blobs, deletes expired
// content, and verifies blobs again. It blocks until ctx ends and all of this has stopped, and returns the error of
// ctx. Problems with the disk raise an alarm and do not end Run.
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

// every calls work once in each interval, and whenever wake receives a value. It blocks until ctx ends and returns the
// error of ctx. wake may be nil.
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

// save writes the changes of partial blobs and the index to disk. It replaces a damaged index. When the disk
// fails, it raises an alarm.
func (s *Store) save() {
	defer s.dir.Watch()() // the index opens its file itself
	s.partials.save()
	if s.index.Damaged() {
		if err := s.refillIndex(); err != nil {
			s.alarm.raise("cannot recreate the index", err)
			return
		}
	}
	// The alarm for an unavailable index was already raised.
	if err := s.index.Flush(); err != nil && !errors.Is(err, index.ErrUnavailable) {
		s.alarm.raise("cannot write the index", err)
	}
}

// refillIndex replaces a damaged index file with a new one, and writes all whole blobs and the piece lists that are in
// memory to it. All other records are lost.
func (s *Store) refillIndex() error {
	if err := s.index.Recreate(); err != nil {
		return err
	}
	for _, e := range s.blobs.all() {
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

// cleanUp deletes expired partial blobs and uploads, forgets deleted blobs, evicts, and clears the alarm once the disk
// is writable again.
func (s *Store) cleanUp(ctx context.Context) {
	s.partials.expire()
	s.uploads.Expire()
	s.blobs.forgetDeleted()
	s.blobs.retryDenied()
	s.blobs.refreshHardLinks()
	s.space.Evict(ctx)
	if s.alarm.message() != "" && s.diskWorks() {
		s.alarm.clear()
		s.partials.refusing.Store(false)
	}
	s.index.FlushIfFull()
}

// diskWorks reports whether a new blob could be stored. It checks the free space, writes and deletes a small file, and
// opens the index again if necessary.
func (s *Store) diskWorks() bool {
	if s.space.Full() {
		return false
	}
	name, err := s.dir.WriteTemp(partialDir, make([]byte, 64<<10))
	if err != nil {
		return false
	}
	return s.dir.Remove(name) == nil && s.index.Reopen()
}
