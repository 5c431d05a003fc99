package ingest

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A queuedBlob waits for a slot of the queue, or has one.
type queuedBlob struct {
	wanted atomic.Bool
	slot   *queueSlot
	leave  func()
	err    error
	in     bool
}

// enqueue lets a blob wait for a slot in a goroutine of its own.
func enqueue(ctx context.Context, p *readQueue, upstream string, wanted bool) *queuedBlob {
	a := &queuedBlob{}
	a.wanted.Store(wanted)
	go func() {
		a.slot = p.enqueue(upstream, false, &a.wanted)
		a.err = p.await(ctx, a.slot)
		a.leave = func() { p.leave(a.slot) }
		a.in = a.err == nil
	}()
	synctest.Wait()
	return a
}

func TestBlobsThatClientsWaitForAreReadFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(64 * bytesPerBlob) // 64 slots, 8 of them for blobs that are fetched ahead
		var ahead []*queuedBlob
		for range 20 {
			ahead = append(ahead, enqueue(t.Context(), p, "a", false))
		}
		if !ahead[7].in || ahead[8].in {
			t.Errorf("fetched ahead: the eighth is read %v, the ninth %v; want eight slots in use",
				ahead[7].in, ahead[8].in)
		}
		if client := enqueue(t.Context(), p, "a", true); !client.in {
			t.Error("a client waits for blobs that are fetched ahead; want a slot kept for it")
		}
		ahead[15].wanted.Store(true) // a client has come for it
		p.admit()
		synctest.Wait()
		if !ahead[15].in || ahead[8].in {
			t.Errorf("the one that a client came for is read %v, the one before it %v; want true, false",
				ahead[15].in, ahead[8].in)
		}
		for i := range ahead {
			ahead[i].leave()
			synctest.Wait()
		}
		if len(p.running) != 1 || len(p.waiting) != 0 {
			t.Errorf("%d are read and %d wait in the end; want the client alone", len(p.running), len(p.waiting))
		}
	})
}

func TestBlobsThatAreReadAtOnceAreBounded(t *testing.T) {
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
			t.Errorf("%d blobs are read at once; want 16", got)
		}
		if !one[11].in || one[12].in || !other[3].in || other[4].in {
			t.Error("one upstream has all slots; want some kept for the other")
		}
		for _, a := range append(one[:12], other...) {
			if a.in {
				a.leave()
			}
			synctest.Wait()
		}
		for _, a := range append(one, other...) {
			synctest.Wait()
			if a.in {
				a.leave()
			}
		}
	})
}

func TestABlobThatLeavesTheQueueTakesNoSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(4 * bytesPerBlob) // 4 slots, 3 of one upstream
		var in []*queuedBlob
		for range 3 {
			in = append(in, enqueue(t.Context(), p, "a", true))
		}
		ctx, cancel := context.WithCancel(t.Context())
		gone, next := enqueue(ctx, p, "a", true), enqueue(t.Context(), p, "a", true)
		cancel()
		synctest.Wait()
		if !errors.Is(gone.err, context.Canceled) {
			t.Errorf("enter of one who leaves = %v; want its own error", gone.err)
		}
		in[0].leave()
		synctest.Wait()
		if !next.in {
			t.Error("the next blob does not get the free slot")
		}
	})
}

func TestUpstreamsThatHangLeaveASlotForAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(16 * bytesPerBlob)
		for range 40 {
			for _, hanging := range []string{"a", "b"} {
				enqueue(t.Context(), p, hanging, true)
			}
		}
		next, more := enqueue(t.Context(), p, "c", true), enqueue(t.Context(), p, "c", true)
		if !next.in || more.in {
			t.Errorf("beside two upstreams that hang a third is read %v, and twice %v; want true, false",
				next.in, more.in)
		}
	})
}

func TestABlobThatWaitsForItsReadersTakesNoSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(4 * bytesPerBlob)
		var in []*queuedBlob
		for range 3 {
			in = append(in, enqueue(t.Context(), p, "a", true))
		}
		next, other := enqueue(t.Context(), p, "a", true), enqueue(t.Context(), p, "a", true)
		p.setThrottled(in[0].slot, true)
		synctest.Wait()
		if !next.in || other.in {
			t.Errorf("beside a blob that waits for its readers one is read %v, two %v; want true, false",
				next.in, other.in)
		}
		p.setThrottled(in[0].slot, false)
		in[1].leave()
		synctest.Wait()
		if other.in {
			t.Error("a blob that is read again does not count")
		}
	})
}

func TestSmallBlobsDoNotWaitForLargeOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(4 * bytesPerBlob)
		for range 10 {
			enqueue(t.Context(), p, "a", true)
		}
		wanted := new(atomic.Bool)
		wanted.Store(true)
		if small := p.enqueue("a", true, wanted); small.isWaiting() {
			t.Error("a small blob waits for large ones")
		}
	})
}

func TestBlobsGiveWayToOneWhoseClientWaitsForItsFirstPiece(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newReadQueue(16 * bytesPerBlob)
		running := enqueue(t.Context(), p, "a", true)
		ahead := enqueue(t.Context(), p, "a",
			false)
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
			t.Errorf("a blob gives way for %v to one that has just begun; want not at all", d)
		}
		time.Sleep(2 * slowFirstPiece)
		if a, b, c, d := took(running), took(ahead), took(other), took(starting); a != maxYield ||
			b != maxPrefetchPause || c != 0 || d != 0 {
			t.Errorf("a started blob, one ahead, one of another upstream and the waiting one give way for %v, %v, "+
				"%v, %v; want %v, %v, then 0", a, b, c, d, maxYield, maxPrefetchPause)
		}
		p.recordPiece(starting.slot)
		if d := took(running); d != 0 {
			t.Errorf("a blob gives way for %v after the other has started; want not at all", d)
		}
		p.leave(running.slot)
		if d := took(ahead); d != maxPrefetchPause {
			t.Errorf("a blob that is fetched ahead gives way for %v after a slow piece of a client; want %v",
				d, maxPrefetchPause)
		}
		p.recordPiece(starting.slot)
		p.recordPiece(starting.slot)
		if d := took(ahead); d != 0 {
			t.Errorf("a blob that is fetched ahead gives way for %v after a fast piece of a client; want not at all", d)
		}
	})
}
