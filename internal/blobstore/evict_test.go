package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

const mebi = 1 << 20

// runStore calls s.Run in the background. The returned function cancels Run and waits for it to return.
func runStore(t *testing.T, s *blobstore.Store) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	return func() {
		cancel()
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Errorf("Run = %v; want %v", err, context.Canceled)
		}
	}
}

func hasBlob(s *blobstore.Store, data []byte) bool {
	_, err := s.Stat(blobstoretest.Digest(data))
	return err == nil
}

func TestEvictRemovesLRUBlobsUntilLowWatermark(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, func(c *blobstore.Config) {
			c.MaxBytes = 10 * mebi
			c.ScrubRate = 0
		})
		var all [][]byte
		for k := range 9 {
			all = append(all, blobstoretest.Data(uint64(k), mebi))
			blobstoretest.Commit(t, s, all[k])
			time.Sleep(2 * time.Minute)
		}

		if b, err := s.Open(blobstoretest.Digest(all[0])); err != nil {
			t.Fatal(err)
		} else {
			_ = b.Close()
		}

		stop := runStore(t, s)
		// Write the next blob between two eviction passes. A new blob briefly counts as both reserved and stored, so a
		// concurrent pass could evict one more blob.
		time.Sleep(35 * time.Second)
		if got := s.Usage().Blobs; got != 9 {
			t.Errorf("store has %d blobs before reaching the eviction threshold; want all 9", got)
		}

		all = append(all, blobstoretest.Data(9, mebi))
		blobstoretest.Commit(t, s, all[9])
		time.Sleep(30 * time.Second)
		stop()
		if u := s.Usage(); u.Bytes > 8.5*mebi || u.Blobs != 8 {
			t.Errorf("usage after eviction = %d blobs, %d bytes; want 8 blobs, at most 8.5 MiB", u.Blobs, u.Bytes)
		}
		if hasBlob(s, all[1]) || hasBlob(s, all[2]) || !hasBlob(s, all[0]) || !hasBlob(s, all[9]) {
			t.Error("wrong blobs were evicted; want the least recently used blobs, 1 and 2")
		}
	})
}

func TestEvictKeepsBlobsVetoedByCallback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rejected := blobstoretest.Data(0, mebi)
		var queried atomic.Int64
		s := openStore(t, func(c *blobstore.Config) {
			c.MaxBytes = 10 * mebi
			c.ScrubRate = 0
			c.MayEvict = func(_ context.Context, candidates []oci.Digest) []oci.Digest {
				queried.Add(int64(len(candidates)))
				var approved []oci.Digest
				for _, d := range candidates {
					if d != blobstoretest.Digest(rejected) {
						approved = append(approved, d)
					}
				}
				return approved
			}
		})

		blobstoretest.Commit(t, s, rejected)
		for k := range uint64(9) {
			time.Sleep(2 * time.Minute)
			blobstoretest.Commit(t, s, blobstoretest.Data(k+1, mebi))
		}

		stop := runStore(t, s)
		time.Sleep(30 * time.Second)
		stop()
		if !hasBlob(s, rejected) || s.Usage().Blobs != 8 || queried.Load() != 3 {
			t.Errorf("vetoed blob kept = %v, %d blobs left, %d offered to MayEvict; want it kept, 8 left, 3 offered",
				hasBlob(s, rejected), s.Usage().Blobs, queried.Load())
		}
	})
}

// A cached blob must not be evicted if a client pushes it after it has been selected for eviction (P5).
func TestEvictKeepsBlobPushedDuringEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pushed := blobstoretest.Data(0, mebi)
		var s *blobstore.Store
		s = openStore(t, func(c *blobstore.Config) {
			c.MaxBytes = 10 * mebi
			c.ScrubRate = 0
			c.MayEvict = func(_ context.Context, candidates []oci.Digest) []oci.Digest {
				if err := s.SetHosted(blobstoretest.Digest(pushed), true); err != nil {
					t.Error(err)
				}
				return candidates
			}
		})

		for k := range uint64(10) {
			blobstoretest.Commit(t, s, blobstoretest.Data(k, mebi))
			time.Sleep(2 * time.Minute)
		}

		stop := runStore(t, s)
		time.Sleep(30 * time.Second)
		stop()
		if isKept, hosted := hasBlob(s, pushed), s.Usage().Hosted; !isKept || hosted != 1 {
			t.Errorf("pushed blob kept = %t, with %d hosted blobs in the store; want it kept as the only hosted blob",
				isKept, hosted)
		}
	})
}

// Storing a blob in a full cache evicts other blobs immediately, without waiting for background eviction (P4).
func TestEvictMakesRoomForNewBlob(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxBytes = 4 * mebi })
	for k := range uint64(12) {
		data := blobstoretest.Data(k, mebi)
		blobstoretest.Commit(t, s, data)
		if !hasBlob(s, data) {
			t.Errorf("blob %d is missing after Commit", k)
		}
		if got := s.Usage().Bytes; got > 4*mebi {
			t.Errorf("Usage().Bytes = %d; want at most %d", got, 4*mebi)
		}
	}

	if got := s.Stats(); got.Evicted != 8 {
		t.Errorf("Stats = %+v; want 8 evicted blobs", got)
	}
}

func TestEvictKeepsOpenBlobReadable(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxBytes = 2 * mebi })
	data := blobstoretest.Data(1, mebi)
	blobstoretest.Commit(t, s, data)

	b, err := s.Open(blobstoretest.Digest(data))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	r, err := b.NewReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()

	var got bytes.Buffer
	if err := r.WriteRange(t.Context(), &got, 0, 1000); err != nil {
		t.Fatal(err)
	}

	for k := range uint64(4) {
		blobstoretest.Commit(t, s, blobstoretest.Data(k+2, mebi))
	}
	if hasBlob(s, data) {
		t.Fatal("blob is still stored after the cache overflowed; want it evicted")
	}

	late, err := b.NewReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = late.Close() }()
	if err := r.WriteRange(t.Context(), &got, 1000, mebi-1000); err != nil || !bytes.Equal(got.Bytes(), data) {
		t.Errorf("reader created before eviction returned %d bytes, %v; want the original data", got.Len(), err)
	}

	got.Reset()
	if err := late.WriteRange(t.Context(), &got, 0, mebi); err != nil || !bytes.Equal(got.Bytes(), data) {
		t.Errorf("reader created after eviction returned %d bytes, %v; want the original data", got.Len(), err)
	}
}

// When free disk space is below MinFreeBytes, the store rejects new blobs and raises an alarm (P10).
func TestStoreRejectsBlobsWhenDiskSpaceIsLow(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MinFreeBytes = 1 << 60 })
	if err := s.CheckWritable(); !errors.Is(err, blobstore.ErrNotStored) {
		t.Errorf("CheckWritable = %v; want ErrNotStored", err)
	}

	_, err := s.OpenPartial(blobstoretest.List(t, blobstoretest.Data(1, mebi)))
	if !errors.Is(err, blobstore.ErrNotStored) {
		t.Errorf("OpenPartial = %v; want ErrNotStored", err)
	}
	if alarm := s.Usage().Alarm; !s.Unwritable() || alarm == "" {
		t.Errorf("Unwritable = %v, Alarm = %q; want true and a non-empty alarm", s.Unwritable(), alarm)
	}
}

func TestPartialBlobExpiresWhenUnused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, func(c *blobstore.Config) { c.ScrubRate = 0 })
		data := blobstoretest.Data(1, mebi)
		l := blobstoretest.List(t, data)
		p, err := s.OpenPartial(l)
		if err != nil {
			t.Fatal(err)
		}
		if err := p.WritePiece(0, blobstoretest.Piece(l, data, 0)); err != nil {
			t.Fatal(err)
		}

		stop := runStore(t, s)
		time.Sleep(25 * time.Hour)
		if s.Usage().Partials != 1 {
			t.Error("partial blob expired while it was open")
		}

		p.Close()
		time.Sleep(23 * time.Hour)
		if s.Usage().Partials != 1 {
			t.Error("partial blob expired within 23h of Close; want it kept for 24h")
		}

		time.Sleep(2 * time.Hour)
		stop()
		if u := s.Usage(); u.Partials != 0 || u.PartialBytes != 0 {
			t.Errorf("Usage 25h after Close = %+v; want no partial blobs", u)
		}
	})
}

func TestScrubReverifiesBlobAfterInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, func(c *blobstore.Config) {
			c.ScrubInterval = 24 * time.Hour
			c.ScrubRate = mebi
		})
		data := blobstoretest.Data(1, mebi)
		blobstoretest.Commit(t, s, data)
		checked := func() bool {
			info, err := s.Stat(blobstoretest.Digest(data))
			return err == nil && info.Checked
		}

		if !checked() {
			t.Error("blob is unverified immediately after Commit; want it verified")
		}

		time.Sleep(25 * time.Hour)
		if checked() {
			t.Error("blob is still marked as verified after the scrub interval; want it unverified")
		}

		stop := runStore(t, s)
		time.Sleep(time.Hour)
		stop()
		if !checked() || s.Stats().Scrubbed != mebi {
			t.Errorf("blob verified = %v after scrubbing %d bytes; want it verified after 1 MiB",
				checked(), s.Stats().Scrubbed)
		}
	})
}

// The store saves last-use times to disk in the background, so they survive a crash (P10).
func TestLastUseTimeSurvivesCrash(t *testing.T) {
	dir := t.TempDir()
	var want time.Time
	synctest.Test(t, func(t *testing.T) {
		s := openDir(t, dir, func(c *blobstore.Config) { c.ScrubRate = 0 })
		data := blobstoretest.Data(1, 1000)
		blobstoretest.Commit(t, s, data)

		stop := runStore(t, s)
		time.Sleep(time.Hour)
		for range 100 {
			if _, err := blobstoretest.Read(t, s, blobstoretest.Digest(data)); err != nil {
				t.Fatal(err)
			}
		}
		want = time.Now()
		time.Sleep(5 * time.Minute)
		stop()

		crashed := openSnapshot(t, dir, nil)
		info, err := crashed.Stat(blobstoretest.Digest(data))
		if err != nil || info.LastUse.Sub(want).Abs() > time.Minute {
			t.Errorf("LastUse after a crash = %v, %v; want within 1m of %v", info.LastUse, err, want)
		}
	})
}
