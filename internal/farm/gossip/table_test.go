package gossip

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func discard() *slog.Logger { return slog.New(slog.DiscardHandler) }

func testConfig() Config {
	cfg := Default()
	cfg.ID = "self"
	cfg.Advertise = "10.0.0.1:5946"
	return cfg
}

// A member that others say has left has no place any more, though this node only
// saw it vanish; one that is back, or that was started anew since, keeps its own.
func TestALeaveReachesMembersThatMissedIt(t *testing.T) {
	now := time.Now()
	for _, tc := range []struct {
		name  string
		boot  string
		alive bool
		want  bool // has its place afterwards
	}{
		{"it had vanished", "boot-1", false, false},
		{"it was started anew and vanished", "boot-2", false, true},
		{"it is there", "boot-1", true, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			tab := newTable(time.Minute)
			m := member.Member{ID: "a", BootID: tc.boot, State: member.Active}
			tab.update(m, now)
			if !tc.alive {
				tab.markGone("a", now)
			}
			tab.mergeAbsent(absentMember{
				member: member.Member{ID: "a", BootID: "boot-1", State: member.Draining},
				left:   true,
			}, now)
			if got := len(tab.ring()) == 1; got != tc.want {
				t.Errorf("has a place: %v; want %v", got, tc.want)
			}
		})
	}
}

func TestExpiredAbsentMembersAreNotMerged(t *testing.T) {
	now := time.Now()
	tab := newTable(time.Minute)
	for _, gone := range []time.Duration{time.Minute, time.Hour, -time.Second} {
		if tab.mergeAbsent(absentMember{member: member.Member{ID: "a", State: member.Active}, absentFor: gone}, now) {
			t.Errorf("merge of a member gone for %v changed something; want nothing", gone)
		}
	}
	if !tab.mergeAbsent(absentMember{member: member.Member{ID: "a", State: member.Active}, absentFor: 40 * time.Second},
		now) || len(tab.ring()) != 1 {
		t.Fatal("a member held by others has no place")
	}
	if _, next := tab.expire(now); !next.Equal(now.Add(20 * time.Second)) {
		t.Errorf("its place ends %v from now; want 20s", next.Sub(now))
	}
	if changed, _ := tab.expire(now.Add(20 * time.Second)); !changed || len(tab.members()) != 0 {
		t.Errorf("members after the hold-down: %v; want none", tab.members())
	}
}

func TestAMemberThatStaysJoiningLeavesTheRingAfterTheHoldDown(t *testing.T) {
	now := time.Now()
	tab := newTable(time.Minute)
	tab.update(member.Member{ID: "a", State: member.Active}, now)
	tab.update(member.Member{ID: "a", State: member.Joining}, now)
	if len(tab.ring()) != 1 {
		t.Fatal("a restart has moved the ring")
	}
	if changed, _ := tab.expire(now.Add(time.Minute)); !changed || len(tab.ring()) != 0 || len(tab.members()) != 1 {
		t.Errorf("ring %v, members %v; want it to be a member without a place", tab.ring(), tab.members())
	}
}
