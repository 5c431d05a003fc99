package adminserver_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// Time is simulated: each member answers after 20 ms. A dead one never does.
func TestThirtyDeadOfAThousandMembersDoNotSlowTheStatus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members := thousand(func(int) time.Duration { return 20 * time.Millisecond })
		_, healthy := queryFarm(t, newFarm(members...))
		var want []adminapi.Warning
		for i := 33; i < 1000; i += 33 {
			members[i].state = member.Gone
			members[i].delay = hangs
			want = append(want,
				adminapi.Warning{Kind: adminapi.WarnUnreachable, Member: members[i].id, Text: "is gone"})
		}
		s, took := queryFarm(t, newFarm(members...))
		t.Logf("status of 1,000 members: %v with %d dead ÷ %v with none = %.2f",
			took, len(want), healthy, float64(took)/float64(healthy))
		if took > healthy*12/10 || !sameWarnings(s.Warnings, want) {
			t.Errorf("took %v, warnings %v; want at most 1.2 × %v, and %v", took, s.Warnings, healthy, want)
		}
	})
}

func TestQueryFarmReturnsWhenAllMembersHaveAnswered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "c"}, testMember{id: "b", delay: 300 * time.Millisecond},
			testMember{id: "a", delay: time.Millisecond})
		s, took := queryFarm(t, f)
		if took != 300*time.Millisecond {
			t.Errorf("QueryFarm took %v; want the slowest member's 300ms", took)
		}
		if s.Self != "c" {
			t.Errorf("QueryFarm() = self %q; want c", s.Self)
		}
		var ids []string
		for _, m := range s.Members {
			ids = append(ids, m.ID)
			if !m.Answered || m.Error != "" || m.Node == nil || m.Node.ID != m.ID {
				t.Errorf("member %s: %+v; want its own answer", m.ID, m)
			}
		}
		if !slices.Equal(ids, []string{"a", "b", "c"}) {
			t.Errorf("members are %v; want a, b, c", ids)
		}
		if got := byID(t, s, "b").LatencyMillis; got != 300 {
			t.Errorf("b took %d ms; want 300", got)
		}
		if s.Degraded || !s.Ring.Agree || len(s.Warnings) != 0 {
			t.Errorf("degraded %v, ring %+v, warnings %v; want a healthy farm", s.Degraded, s.Ring, s.Warnings)
		}
		if _, asked := f.asked.Load("c"); asked {
			t.Error("the node asked itself over the network")
		}
	})
}

func TestQueryFarmReturnsAtTheTimeoutWhenMembersHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, took := queryFarm(t,
			newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}, testMember{id: "c", delay: time.Second},
				testMember{id: "d", delay: 3 * time.Second}))
		if took != 2*time.Second {
			t.Errorf("QueryFarm took %v; want 2s", took)
		}
		for _, id := range []string{"b", "d"} {
			m := byID(t, s, id)
			if m.Answered || m.Node != nil || m.Error != "no response within 2s" || m.LatencyMillis != 2000 {
				t.Errorf("%s: %+v; want no response within 2s", id, m)
			}
		}
		if c := byID(t, s, "c"); !c.Answered {
			t.Errorf("c: %+v; want its answer", c)
		}
		want := []adminapi.Warning{
			{Kind: adminapi.WarnUnreachable, Member: "b", Text: "is unreachable: no response within 2s"},
			{Kind: adminapi.WarnUnreachable, Member: "d", Text: "is unreachable: no response within 2s"},
		}
		if !s.Degraded || !sameWarnings(s.Warnings, want) {
			t.Errorf("degraded %v, warnings %v; want true, %v", s.Degraded, s.Warnings, want)
		}
		if s.Totals.Members != 4 || s.Totals.Answered != 2 {
			t.Errorf("totals are of %d of %d members; want 2 of 4", s.Totals.Answered, s.Totals.Members)
		}
	})
}

func TestQueryFarmAsksAThousandMembersInRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, took := queryFarm(t, newFarm(thousand(func(int) time.Duration { return 20 * time.Millisecond })...))
		if s.Totals.Answered != 1000 || s.Degraded {
			t.Errorf("%d of 1000 answered, degraded %v; want all, false", s.Totals.Answered, s.Degraded)
		}
		if took != 16*20*time.Millisecond {
			t.Errorf("QueryFarm took %v; want 16 rounds of 20ms", took)
		}
	})
}

// P4.
func TestQueryFarmLimitsConcurrentQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(thousand(func(int) time.Duration { return 20 * time.Millisecond })...)
		queryFarm(t, f)
		if got := f.maxAtOnce.Load(); got != 64 {
			t.Errorf("%d members were asked at once; want 64", got)
		}
	})
}

func TestQueryFarmAsksAllMembersAlthoughHundredsHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(thousand(func(i int) time.Duration {
			if i < 900 {
				return hangs
			}
			return 200 * time.Millisecond
		})...)
		s, took := queryFarm(t, f)
		if took != 2*time.Second {
			t.Errorf("QueryFarm took %v; want 2s", took)
		}
		for _, m := range s.Members {
			if want := m.ID == "m0000" || m.ID >= "m0900"; m.Answered != want {
				t.Errorf("%s answered: %v (%s); want %v", m.ID, m.Answered, m.Error, want)
			}
		}
	})
}

// thousand returns the members m0000 to m0999, each with its delay.
func thousand(delay func(i int) time.Duration) []testMember {
	var out []testMember
	for i := range 1000 {
		out = append(out, testMember{id: fmt.Sprintf("m%04d", i), delay: delay(i)})
	}
	return out
}

func TestQueryFarmReportsInvalidAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "b", err: errors.New("connection refused")},
			testMember{id: "c"},
			testMember{id: "d", err: errors.New(strings.Repeat("ä", 1000))})
		f.members[2].node.ID = "other"
		s, took := queryFarm(t, f)
		if took != 0 {
			t.Errorf("QueryFarm took %v; want no waiting", took)
		}
		if b := byID(t, s, "b"); b.Answered || b.Error != "connection refused" {
			t.Errorf("b: %+v; want connection refused", b)
		}
		if c := byID(t, s, "c"); c.Answered ||
			c.Node != nil || c.Error != `a different node responded at this member's address: "other"` {
			t.Errorf("c: %+v; want no answer from another node", c)
		}
		if d := byID(t, s, "d"); len(d.Error) > 310 || !strings.HasSuffix(d.Error, "ä...") {
			t.Errorf("d's error has %d bytes: %q; want it clipped at a rune", len(d.Error), d.Error)
		}
	})
}

func TestQueryFarmDoesNotAskMembersThatLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "b", state: member.Left, delay: hangs})
		s, took := queryFarm(t, f)
		if _, asked := f.asked.Load("b"); asked || took != 0 {
			t.Errorf("asked: %v, took %v; want neither", asked, took)
		}
		if s.Degraded || len(s.Members) != 1 {
			t.Errorf("degraded %v, members %+v; want a farm that is well without b", s.Degraded, s.Members)
		}
	})
}

func TestAHostThatGossipHasForgottenIsAnAlarmUnlessHostsComeAndGo(t *testing.T) {
	for _, expected := range []bool{false, true} {
		f := newFarm(testMember{id: "a"}, testMember{id: "c"})
		f.missing = adminapi.MissingHosts{
			Hosts:         []member.Member{{ID: "b", Name: "web-7", State: member.Gone}},
			ChurnExpected: expected,
		}
		s, _ := queryFarm(t, f)
		if got := byID(t, s, "b"); got.State != member.Gone || s.Degraded == expected {
			t.Errorf("expected %v: b is %s, degraded %v; want it gone, degraded %v",
				expected, got.State, s.Degraded, !expected)
		}
		if named := strings.Contains(s.Summary, "web-7 is gone"); named == expected {
			t.Errorf("expected %v: summary %q", expected, s.Summary)
		}
	}
}

func TestAStatusWithoutAnyServerIsDegraded(t *testing.T) {
	f := newFarm(testMember{id: "a"}, testMember{id: "b"})
	f.missing.Err = errors.New("no server runs")
	if s, _ := queryFarm(t, f); !s.Degraded || s.Totals.Answered != 2 || s.Warnings[0].Kind != adminapi.WarnServers {
		t.Errorf("status = %+v; want two answers and a warning about the servers", s)
	}
}

func TestWarningNamesTheAddressOfAnUnreachableMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "b", state: member.Gone, err: errors.New("is gone")},
			testMember{id: "c", err: errors.New("connection refused")},
			testMember{id: "d", state: member.Gone, err: errors.New("is gone")})
		f.members[1].peer, f.members[2].peer = "10.0.0.2:5947", "10.0.0.3:5947"
		s, _ := queryFarm(t, f)
		want := []adminapi.Warning{
			{Kind: adminapi.WarnUnreachable, Member: "b", Text: "is gone (10.0.0.2:5947)"},
			{Kind: adminapi.WarnUnreachable, Member: "c", Text: "is unreachable: 10.0.0.3:5947: connection refused"},
			{Kind: adminapi.WarnUnreachable, Member: "d", Text: "is gone"},
		}
		if !s.Degraded || !sameWarnings(s.Warnings, want) {
			t.Errorf("degraded %v, warnings\n%v\nwant true,\n%v", s.Degraded, s.Warnings, want)
		}
	})
}

func TestQueryFarmStopsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Second, nil)
		defer cancel()
		start := time.Now()
		_, err := adminserver.QueryFarm(ctx, newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}),
			time.Minute)
		if !errors.Is(err, context.DeadlineExceeded) || time.Since(start) != time.Second {
			t.Errorf("QueryFarm() = %v after %v; want an error after 1s", err, time.Since(start))
		}
	})
}

func TestQueryFarmAsksOnlyTheMembersThatNoForwarderDelivers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "delivered", gathered: true},
			testMember{id: "behind", delay: 900 * time.Millisecond}, testMember{id: "forwarder", delay: hangs})
		f.gatherHangs = true
		s, took := queryFarm(t, f)
		if took != 2*time.Second || s.Totals.Answered != 3 || byID(t, s, "forwarder").Answered {
			t.Errorf("%d members have answered after %v; want all but the forwarder after 2s", s.Totals.Answered, took)
		}
		if _, asked := f.asked.Load("delivered"); asked {
			t.Error("the delivered member was asked again")
		}
	})
}
