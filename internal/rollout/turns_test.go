package rollout

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestATurnEndsWithItsReleaseOrWhenItIsNotRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := newTurns()
		for range 2 { // the first answer may get lost
			if !turns.take(t.Context(), "a", 1) {
				t.Fatal("take of a free turn = false; want true")
			}
		}
		for range 4 {
			turns.renew("a")
			if turns.take(t.Context(), "b", 1) {
				t.Fatal("take while another node renews the only turn = true; want false")
			}
		}
		time.Sleep(turnLease)
		if !turns.take(t.Context(), "b", 1) {
			t.Fatal("take after the holder has gone silent = false; want true")
		}
		time.AfterFunc(time.Second, func() { turns.release("b") })
		if start := time.Now(); !turns.take(t.Context(), "c", 1) || time.Since(start) != time.Second {
			t.Errorf("take has ended after %v; want a turn at the release", time.Since(start))
		}
	})
}
