package catalog

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// wantFull fails the test unless err says that exactly these nodes have all slots.
func wantFull(t *testing.T, what string, err error, nodes ...string) {
	t.Helper()
	full, ok := errors.AsType[*DrainLimitError](err)
	if !ok || !slices.Equal(full.Nodes, nodes) {
		t.Errorf("%s = %v; want the slots of %v", what, err, nodes)
	}
}

func TestSoManyNodesDrainAtOnceAsTheFarmAllows(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(5)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		reserve := func(f *fakeNode) error { return f.catalog.ReserveDrain(t.Context(), f.id, f.id+"-1") }
		for range 2 { // a node may ask again
			if err := reserve(all[0]); err != nil {
				t.Fatalf("ReserveDrain(%s) = %v", all[0].id, err)
			}
		}
		wantFull(t, "a second drain", reserve(all[1]), all[0].id)
		if err := all[2].catalog.SetMaxUnavailable(t.Context(), 2); err != nil {
			t.Fatal(err)
		}
		// Of many that ask at once, one gets the last slot.
		results := make(chan error, 4)
		for _, f := range all[1:] {
			go func() { results <- reserve(f) }()
		}
		got := 0
		for range 4 {
			err := <-results
			if _, full := errors.AsType[*DrainLimitError](err); !full && err != nil {
				t.Errorf("ReserveDrain = %v; want a slot or none", err)
			}
			got += b2i(err == nil)
		}
		if got != 1 {
			t.Errorf("%d nodes got the last slot; want 1", got)
		}
		if err := all[3].catalog.ReleaseDrain(t.Context(), all[0].id); err != nil {
			t.Fatal(err)
		}
		if limit, err := all[4].catalog.MaxUnavailable(t.Context()); limit != 2 || err != nil {
			t.Errorf("MaxUnavailable() = %d, %v; want 2", limit, err)
		}
		n.split([]string{all[0].id}, []string{all[1].id, all[2].id, all[3].id, all[4].id})
		time.Sleep(10 * time.Second)
		if err := reserve(all[0]); !errors.Is(err, ErrNoQuorum) {
			t.Errorf("ReserveDrain without a quorum = %v; want ErrNoQuorum", err)
		}
	})
}

func TestASlotIsFreeOnceItsNodeIsBack(t *testing.T) {
	now := time.Now()
	slot := &catalogpb.DrainSlot{Node: "a", Boot: "1", Since: now.Add(-2 * time.Hour).UnixNano()}
	young := &catalogpb.DrainSlot{Node: "a", Boot: "1", Since: now.Add(-time.Minute).UnixNano()}
	for _, row := range []struct {
		name string
		slot *catalogpb.DrainSlot
		m    member.Member
		want bool
	}{
		{"it has not announced its drain yet", slot, member.Member{State: member.Active, BootID: "1"}, true},
		{"it drains for a long time", slot, member.Member{State: member.Draining, BootID: "1"}, true},
		{"its host is off", slot, member.Member{State: member.Left, BootID: "1"}, true},
		{"it starts", slot, member.Member{State: member.Joining, BootID: "2"}, true},
		{"it is back", young, member.Member{State: member.Active, BootID: "2"}, false},
		{"nobody has seen it for a while", young, member.Member{}, true},
		{"nobody has seen it for an hour", slot, member.Member{}, false},
	} {
		if got := isOutOfService(row.slot, row.m, now); got != row.want {
			t.Errorf("%s: out of service = %t; want %t", row.name, got, row.want)
		}
	}
}

func TestAMemberDrainsOnlyItself(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		trusted, mallory := underAttack(n)
		for _, f := range trusted {
			_, err := mallory.client(f.id).Drain(t.Context(), &catalogpb.DrainRequest{})
			wantCode(t, "Drain", err, codes.PermissionDenied)
			for _, boot := range []string{"x", ""} {
				_, err = mallory.client(f.id).ReserveDrain(t.Context(), &catalogpb.ReserveDrainRequest{Node: trusted[0].id, Boot: boot})
				wantCode(t, "ReserveDrain for another node", err, codes.PermissionDenied)
			}
		}
		if _, err := mallory.catalog.DrainNode(t.Context(), trusted[0].id, false); !errors.Is(err, oci.ErrDenied) {
			t.Errorf("DrainNode on mallory = %v; want ErrDenied", err)
		}
		if err := mallory.catalog.SetMaxUnavailable(t.Context(), 100); !errors.Is(err, oci.ErrDenied) {
			t.Errorf("SetMaxUnavailable on mallory = %v; want ErrDenied", err)
		}
		if err := mallory.catalog.ReserveDrain(t.Context(), "mallory", "mallory-1"); err != nil {
			t.Errorf("ReserveDrain for itself = %v; want a slot", err)
		}
		wantFull(t, "the drain of a trusted node", trusted[1].catalog.ReserveDrain(t.Context(), trusted[1].id, trusted[1].id+"-1"), "mallory")
		if err := trusted[1].catalog.ReleaseDrain(t.Context(), "mallory"); err != nil {
			t.Errorf("ReleaseDrain on a trusted node = %v", err)
		}
		if waiting, err := trusted[1].catalog.DrainNode(t.Context(), "mallory", false); waiting != "drained by a test" || err != nil {
			t.Errorf("DrainNode on a trusted node = %q, %v; want the answer of mallory's node", waiting, err)
		}
	})
}

// A voter writes the slot in its own name, so the leader's limits for members do not apply.
func TestAMemberCannotFillTheCatalogWithItsDrains(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		_, mallory := underAttack(n)
		voter := mallory.client(n.leaderStatus().Leader)
		q := &catalogpb.ReserveDrainRequest{Node: "mallory", Boot: strings.Repeat("x", 60<<10)}
		_, err := voter.ReserveDrain(t.Context(), q)
		wantCode(t, "ReserveDrain with a long boot ID", err, codes.InvalidArgument)
		for range memberBytes / len(q.GetBoot()) {
			_, err = voter.ReserveDrain(t.Context(), q)
		}
		wantCode(t, "ReserveDrain after the bytes of a day", err, codes.Aborted)
	})
}

// drainForTest is Parts.Drain of nodes whose drain no test needs.
func drainForTest(context.Context, bool) (string, error) { return "drained by a test", nil }

func TestALeaderThatStopsLeavesNoGapForWrites(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(4)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 3)
		for range 3 {
			leader := n.nodes[n.leaderStatus().Leader]
			began := time.Now()
			leader.catalog.StepDown()
			for _, f := range all {
				if err := f.set("k", f.id); err != nil {
					t.Errorf("write through %s after the leader has stepped down = %v", f.id, err)
				}
			}
			if took := time.Since(began); took > time.Second { // an election takes two
				t.Errorf("four writes took %v; want them without an election timeout", took)
			}
			if n.leaderStatus().Leader == leader.id {
				t.Errorf("%s leads again", leader.id)
			}
		}
	})
}
