package blobstore

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// scrubIdleDelay is how long the scrubber sleeps when every blob is verified.
const scrubIdleDelay = 10 * time.Minute

// A scrubber verifies committed blobs in the background, to detect corruption even in blobs that are never read.
type scrubber struct {
	blobs *blobs
	rate  int64 // bytes per second
	log   *slog.Logger
	bytes atomic.Int64 // total verified since startup
}

// run verifies each committed blob after startup and then once per Config.ScrubInterval, until ctx is done.
func (s *scrubber) run(ctx context.Context) error {
	for {
		pause := scrubIdleDelay
		for _, e := range s.blobs.all() {
			if s.blobs.checker.verified(e) {
				continue
			}

			pause = time.Second
			err := s.scrub(ctx, e)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if _, corrupt := errors.AsType[*oci.MismatchError](err); err != nil && !corrupt {
				s.log.Debug("cannot check the integrity of a stored blob",
					slog.String("digest", e.digest.String()), slog.Any("error", err))
			}
		}

		if err := sleep.For(ctx, pause); err != nil {
			return err
		}
	}
}

// scrub verifies all pieces of one blob, and sleeps after each piece to limit the rate.
func (s *scrubber) scrub(ctx context.Context, e *entry) error {
	f, err := s.blobs.dir.Open(blobPath(e.digest), os.O_RDONLY)
	if isInaccessible(err) {
		s.blobs.hideDenied(e, err)
	}
	if err != nil { // the blob was probably deleted
		return err
	}
	defer func() { _ = f.Close() }()

	v := s.blobs.checker.verificationOf(e)
	for i := range v.list.Count() {
		if v.has(i) {
			continue
		}
		if err := v.check(ctx, f, i); err != nil {
			return err
		}

		_, n := v.list.Bounds(i)
		s.bytes.Add(n)
		if err := sleep.For(ctx, time.Duration(float64(n)/float64(s.rate)*float64(time.Second))); err != nil {
			return err
		}
	}

	return nil
}
