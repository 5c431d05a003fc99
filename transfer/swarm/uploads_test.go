package swarm_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/transfer/swarm"
)

// P4.
func TestRequestsBeyondTheSlotsAreRefusedAtOnce(t *testing.T) {
	u := swarm.NewUploads(8)
	for p := range swarm.Peer(7) {
		if !u.Admit(p, false, 0) {
			t.Fatalf("request %d was refused; want 7 of 8 slots for anyone", p)
		}
	}
	if u.Admit(8, false, 0) {
		t.Error("the last slot went to a request that is not urgent")
	}
	if !u.Admit(8, true, 0) || u.Admit(9, true, 0) {
		t.Error("the last slot is for one urgent request")
	}
	if got := u.Load(); got != 8 {
		t.Errorf("Load = %d; want 8", got)
	}
	u.Done(3)
	u.Done(3)
	if got := u.Load(); got != 7 {
		t.Errorf("Load = %d after one slot was given back twice; want 7", got)
	}
}

func TestOnePeerCannotTakeAllSlots(t *testing.T) {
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
		t.Errorf("peer 2 got %d slots; want the other 2 that are not reserved", got)
	}
	if admitted(3, 1, 0) != 0 {
		t.Fatal("there should be no slot left")
	}
	for range 5 {
		u.Done(1)
	}
	if got := admitted(1, 8, ms); got != 2 {
		t.Errorf("peer 1 got %d more slots while peer 3 waits; want 2, so that it has a third", got)
	}
	if admitted(3, 1, ms) != 1 {
		t.Error("peer 3 was refused although slots are free")
	}
	if admitted(1, 1, ms) != 1 {
		t.Error("peer 1 was refused although nobody waits")
	}
}

func TestASingleSlotServesAllRequests(t *testing.T) {
	u := swarm.NewUploads(1)
	if !u.Admit(1, false, 0) || u.Admit(2, true, 0) {
		t.Error("one slot must serve one, urgent or not")
	}
}
