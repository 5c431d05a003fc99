package swarm_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/transfer/swarm"
)

// When all upload slots are in use, requests are rejected instead of queued (P4). The last slot is reserved for urgent
// requests.
func TestUploadIsRejectedWhenAllSlotsAreInUse(t *testing.T) {
	u := swarm.NewUploads(8)
	for p := range swarm.Peer(7) {
		if !u.Admit(p, false, 0) {
			t.Fatalf("Admit(%d) = false; want true for the first 7 non-urgent requests", p)
		}
	}

	if u.Admit(8, false, 0) {
		t.Error("Admit() = true for a non-urgent request with only the reserved slot free; want false")
	}
	if !u.Admit(8, true, 0) || u.Admit(9, true, 0) {
		t.Error("wrong result for two urgent requests with one free slot; want the first admitted, the second rejected")
	}
	if got := u.Load(); got != 8 {
		t.Errorf("upload slots in use = %d; want 8", got)
	}

	u.Done(3)
	u.Done(3)
	if got := u.Load(); got != 7 {
		t.Errorf("upload slots in use = %d after releasing the same slot twice; want 7", got)
	}
}

func TestUploadSlotsAreLimitedPerPeer(t *testing.T) {
	u := swarm.NewUploads(9)
	admitted := func(p swarm.Peer, requests int, now time.Duration) int {
		n := 0
		for range requests {
			if u.Admit(p, false, now) {
				n++
			}
		}
		return n
	}

	if got := admitted(1, 8, 0); got != 6 {
		t.Errorf("peer 1 got %d of 9 slots; want 6", got)
	}
	if got := admitted(2, 8, 0); got != 2 {
		t.Errorf("peer 2 got %d slots; want the 2 remaining unreserved slots", got)
	}
	if admitted(3, 1, 0) != 0 {
		t.Fatal("Admit(3) = true with all unreserved slots in use; want false")
	}

	for range 5 {
		u.Done(1)
	}
	if got := admitted(1, 8, ms); got != 2 {
		t.Errorf("peer 1 got %d more slots while peer 3 was waiting; want 2, for a fair share of 3", got)
	}
	if admitted(3, 1, ms) != 1 {
		t.Error("Admit(3) = false with free slots available; want true")
	}
	if admitted(1, 1, ms) != 1 {
		t.Error("Admit(1) = false with no other peer waiting; want true")
	}
}

// If there is only one upload slot, it is not reserved for urgent requests.
func TestUploadSlotIsNotReservedIfOnlyOneExists(t *testing.T) {
	u := swarm.NewUploads(1)
	if !u.Admit(1, false, 0) || u.Admit(2, true, 0) {
		t.Error("wrong result for two requests with a single slot; want the first admitted, the second rejected")
	}
}
