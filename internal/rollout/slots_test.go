package rollout

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestSlotFreedOnReleaseOrLeaseExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slots := newSlots()
		for range 2 { // acquire must be idempotent, because a reply can be lost
			if !slots.acquire(t.Context(), "a", 1) {
				t.Fatal("acquire with a free slot = false; want true")
			}
		}

		for range 4 {
			slots.renew("a")
			if slots.acquire(t.Context(), "b", 1) {
				t.Fatal("acquire while another node renews the only slot = true; want false")
			}
		}

		time.Sleep(slotLease)
		if !slots.acquire(t.Context(), "b", 1) {
			t.Fatal("acquire after the previous lease expired = false; want true")
		}

		time.AfterFunc(time.Second, func() { slots.release("b") })
		if start := time.Now(); !slots.acquire(t.Context(), "c", 1) || time.Since(start) != time.Second {
			t.Errorf("acquire returned after %v; want it to succeed when the slot is released after 1s",
				time.Since(start))
		}
	})
}
