package ingest

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A queuedBlob is a download that holds or is waiting for a slot in a readQueue.
type queuedBlob struct {
	wanted   atomic.Bool
	slot     *queueSlot
	leave    func()
	err      error
	admitted bool
}

// enqueue queues a download in a new goroutine, and returns once the download is admitted or blocked.
func enqueue(ctx context.Context, p *readQueue, upstream string, wanted bool) *queuedBlob {
	a := &queuedBlob{}
	a.wanted.Store(wanted)
	go func() {
		a.slot = p.enqueue(upstream, false, &a.wanted)
		a.err = p.await(ctx, a.slot)
		a.leave = func() { p.leave(a.slot) }
		a.admitted = a.err == nil
	}()
	synctest.Wait()
	return a
}

func TestReadQueuePrioritizesClientRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(64 * bytesPerBlob) // 64 slots, of which prefetches may use 8
		var prefetches []*queuedBlob
		for range 20 {
			prefetches = append(prefetches, enqueue(t.Context(), p, "a", false))
		}
		if !prefetches[7].admitted || prefetches[8].admitted {
			t.Errorf("8th prefetch admitted = %v, 9th prefetch admitted = %v; want only the first 8 admitted",
				prefetches[7].admitted, prefetches[8].admitted)
		}

		if client := enqueue(t.Context(), p, "a", true); !client.admitted {
			t.Error("client download is queued behind prefetches; want it admitted")
		}

		prefetches[15].wanted.Store(true) // a client now requests this blob
		p.admit()
		synctest.Wait()
		if !prefetches[15].admitted || prefetches[8].admitted {
			t.Errorf("requested blob admitted = %v, earlier prefetch admitted = %v; want true, false",
				prefetches[15].admitted, prefetches[8].admitted)
		}

		for i := range prefetches {
			prefetches[i].leave()
			synctest.Wait()
		}
		if len(p.running) != 1 || len(p.waiting) != 0 {
			t.Errorf("queue has %d running and %d waiting downloads; want 1 and 0", len(p.running), len(p.waiting))
		}

		// Fill the upstream's slots, so that a prefetch and a later client download compete for the next free one.
		var last *queuedBlob
		for range p.perUpstream - 1 {
			last = enqueue(t.Context(), p, "a", true)
		}
		prefetch := enqueue(t.Context(), p, "a", false)
		client := enqueue(t.Context(), p, "a", true)
		last.leave()
		synctest.Wait()
		if !client.admitted || prefetch.admitted {
			t.Errorf("with one free slot: client admitted = %v, earlier prefetch admitted = %v; want true, false",
				client.admitted, prefetch.admitted)
		}
	})
}

func TestReadQueueLimitsRunningDownloads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(16 * bytesPerBlob)
		var one, other []*queuedBlob
		for range 40 {
			one = append(one, enqueue(t.Context(), p, "a", true))
		}
		for range 40 {
			other = append(other, enqueue(t.Context(), p, "b", true))
		}

		if got := len(p.running); got != 16 {
			t.Errorf("running downloads = %d; want 16", got)
		}
		if !one[11].admitted || one[12].admitted || !other[3].admitted || other[4].admitted {
			t.Error("slots are divided incorrectly; want 12 for the first upstream and 4 for the second")
		}

		for _, a := range append(one[:12], other...) {
			if a.admitted {
				a.leave()
			}
			synctest.Wait()
		}
		for _, a := range append(one, other...) {
			synctest.Wait()
			if a.admitted {
				a.leave()
			}
		}
	})
}

func TestReadQueueSkipsCancelledDownload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(4 * bytesPerBlob) // 4 slots, at most 3 per upstream
		var running []*queuedBlob
		for range 3 {
			running = append(running, enqueue(t.Context(), p, "a", true))
		}

		ctx, cancel := context.WithCancel(t.Context())
		cancelled := enqueue(ctx, p, "a", true)
		next := enqueue(t.Context(), p, "a", true)
		cancel()
		synctest.Wait()
		if !errors.Is(cancelled.err, context.Canceled) {
			t.Errorf("waiting for a download slot returned %v after cancellation; want context.Canceled", cancelled.err)
		}

		running[0].leave()
		synctest.Wait()
		if !next.admitted {
			t.Error("next download is still queued after a slot was released; want it admitted")
		}
	})
}

func TestReadQueueReservesSlotPerUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(16 * bytesPerBlob)
		for range 40 {
			for _, hanging := range []string{"a", "b"} {
				enqueue(t.Context(), p, hanging, true)
			}
		}

		next := enqueue(t.Context(), p, "c", true)
		more := enqueue(t.Context(), p, "c", true)
		if !next.admitted || more.admitted {
			t.Errorf("with a full queue, a new upstream's first download admitted = %v, second = %v; want true, false",
				next.admitted, more.admitted)
		}
	})
}

func TestReadQueueFreesSlotOfThrottledDownload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(4 * bytesPerBlob)
		var running []*queuedBlob
		for range 3 {
			running = append(running, enqueue(t.Context(), p, "a", true))
		}

		next := enqueue(t.Context(), p, "a", true)
		other := enqueue(t.Context(), p, "a", true)
		p.setThrottled(running[0].slot, true)
		synctest.Wait()
		if !next.admitted || other.admitted {
			t.Errorf("after throttling a download, first queued download admitted = %v, second = %v; want true, false",
				next.admitted, other.admitted)
		}

		p.setThrottled(running[0].slot, false)
		running[1].leave()
		synctest.Wait()
		if other.admitted {
			t.Error("download was admitted after the throttled download reclaimed its slot; want it queued")
		}
	})
}

func TestReadQueueLetsSmallBlobsBypassLargeBlobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(4 * bytesPerBlob)
		for range 10 {
			enqueue(t.Context(), p, "a", true)
		}

		wanted := new(atomic.Bool)
		wanted.Store(true)
		if small := p.enqueue("a", true, wanted); small.isWaiting() {
			t.Error("small blob is queued behind large blobs; want it admitted")
		}
	})
}

// Downloads pause to free up bandwidth while a client waits for the first piece of another blob from the same upstream.
func TestReadQueuePausesDownloadsForWaitingClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(16 * bytesPerBlob)
		running := enqueue(t.Context(), p, "a", true)
		prefetch := enqueue(t.Context(), p, "a", false)
		other := enqueue(t.Context(), p, "b", true)
		p.recordPiece(running.slot)
		p.recordPiece(other.slot)
		starting := enqueue(t.Context(), p, "a", true)

		took := func(b *queuedBlob) time.Duration {
			start := time.Now()
			if err := p.yield(t.Context(), b.slot); err != nil {
				t.Error(err)
			}
			return time.Since(start)
		}

		if d := took(running); d != 0 {
			t.Errorf("download paused for %v immediately after another download started; want no pause", d)
		}

		time.Sleep(2 * slowFirstPiece)
		a := took(running)
		b := took(prefetch)
		c := took(other)
		d := took(starting)
		if a != maxYield || b != maxPrefetchPause || c != 0 || d != 0 {
			t.Errorf("running download paused %v, prefetch %v, other upstream %v, new download %v; want %v, %v, 0, 0",
				a, b, c, d, maxYield, maxPrefetchPause)
		}

		p.recordPiece(starting.slot)
		if d := took(running); d != 0 {
			t.Errorf("download paused for %v after a newer download received its first piece; want no pause", d)
		}

		p.leave(running.slot)
		if d := took(prefetch); d != maxPrefetchPause {
			t.Errorf("prefetch paused for %v during a slow client download; want %v",
				d, maxPrefetchPause)
		}

		p.recordPiece(starting.slot)
		p.recordPiece(starting.slot)
		if d := took(prefetch); d != 0 {
			t.Errorf("prefetch paused for %v during a fast client download; want 0", d)
		}
	})
}
