package mirror

import (
	"iter"
	"time"

	"github.com/pullonce/pullonce/transfer/tracker"
)

// RecordsSince implements tracker.RecordSource.
func (m *Mirror) RecordsSince(cursor uint64) (records iter.Seq[tracker.Record], next uint64) {
	return m.cache.RecordsSince(cursor)
}

// KeepCopy stores another server's record for use during an outage. The record's age is relative to requestedAt.
func (m *Mirror) KeepCopy(r tracker.Record, requestedAt time.Time) { m.cache.KeepCopy(r, requestedAt) }

// PauseCopies delays other servers' records until resume is called. Call it before removing an image.
func (c Images) PauseCopies() (resume func()) { return c.m.cache.PauseCopies() }
