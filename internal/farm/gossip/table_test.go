package gossip

import (
	"log/slog"
	"slices"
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

// Callers share one copy of the member list. Every change replaces the copy, and leaves earlier copies unchanged.
func TestTableSharesMembersUntilChanged(t *testing.T) {
	now := time.Now()
	tab := newTable(time.Minute)
	tab.update(member.Member{ID: "self", State: member.Active}, now)
	a := member.Member{ID: "a", State: member.Active}
	b := member.Member{ID: "b"}

	for _, step := range []struct {
		name   string
		change func()
	}{
		{"update", func() { tab.update(a, now) }},
		{"markGone", func() { tab.markGone(a.ID, now) }},
		{"markLeft", func() { tab.markLeft(a.ID) }},
		{"mergeAbsent", func() { tab.mergeAbsent(absentMember{member: b}, now) }},
		{"remove", func() { tab.remove(b) }},
		{"expire", func() { tab.expire(now.Add(time.Hour)) }},
	} {
		shared := tab.members()
		before := slices.Clone(shared)
		if &tab.members()[0] != &shared[0] {
			t.Errorf("members() made a second copy before %s; want one shared copy", step.name)
		}

		step.change()
		if slices.Equal(tab.members(), before) {
			t.Errorf("members() is unchanged after %s; want the new member list", step.name)
		}
		if !slices.Equal(shared, before) {
			t.Errorf("%s modified an earlier result of members()", step.name)
		}
	}
}

// When a peer reports that an unreachable member has left, the member is removed from the ring. The report is ignored
// if the member is alive or has restarted since it left.
func TestTableLearnsFromPeerThatMemberLeft(t *testing.T) {
	now := time.Now()
	for _, tc := range []struct {
		name       string
		boot       string
		alive      bool
		wantInRing bool
	}{
		{"unreachable", "boot-1", false, false},
		{"unreachable after restart", "boot-2", false, true},
		{"alive", "boot-1", true, true},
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
			if got := len(tab.ring()) == 1; got != tc.wantInRing {
				t.Errorf("member is in the ring after a peer reported that it left = %v; want %v", got, tc.wantInRing)
			}
		})
	}
}

func TestTableKeepsOnlyRecentlyAbsentMembers(t *testing.T) {
	now := time.Now()
	tab := newTable(time.Minute)

	for _, gone := range []time.Duration{time.Minute, time.Hour, -time.Second} {
		if tab.mergeAbsent(absentMember{member: member.Member{ID: "a", State: member.Active}, absentFor: gone}, now) {
			t.Errorf("table accepted a member reported as absent for %v; want it ignored", gone)
		}
	}

	recent := absentMember{member: member.Member{ID: "a", State: member.Active}, absentFor: 40 * time.Second}
	if !tab.mergeAbsent(recent, now) || len(tab.ring()) != 1 {
		t.Fatal("member reported as absent for 40s is missing from the ring; want it added")
	}

	if _, next := tab.expire(now); !next.Equal(now.Add(20 * time.Second)) {
		t.Errorf("next expiry is in %v; want 20s", next.Sub(now))
	}
	if changed, _ := tab.expire(now.Add(20 * time.Second)); !changed || len(tab.members()) != 0 {
		t.Errorf("members after the absent member expired = %v; want none", tab.members())
	}
}

// A restarted member keeps its place in the ring for a limited time, and is removed if it does not become active.
func TestTableRemovesNodeFromRingIfRejoinStalls(t *testing.T) {
	now := time.Now()
	tab := newTable(time.Minute)
	tab.update(member.Member{ID: "a", State: member.Active}, now)
	tab.update(member.Member{ID: "a", State: member.Joining}, now)
	if len(tab.ring()) != 1 {
		t.Fatal("restarted member was removed from the ring before its hold-down period expired")
	}

	if changed, _ := tab.expire(now.Add(time.Minute)); !changed || len(tab.ring()) != 0 || len(tab.members()) != 1 {
		t.Errorf("after expiry, ring = %v, members = %v; want an empty ring and 1 member", tab.ring(), tab.members())
	}
}
