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

// Thirty dead members in a farm of 1,000 may slow the status query by at most 20%. Live members respond after 20ms of
// virtual time, and dead members never respond.
func TestQueryFarmIsNotSlowedByDeadMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members := thousandMembers(func(int) time.Duration { return 20 * time.Millisecond })
		_, healthy := queryFarm(t, newFarm(members...))

		var want []adminapi.Warning
		for i := 33; i < 1000; i += 33 {
			members[i].state = member.Gone
			members[i].delay = hangs
			want = append(want,
				adminapi.Warning{Kind: adminapi.WarnUnreachable, Member: members[i].id, Text: "is gone"})
		}

		s, took := queryFarm(t, newFarm(members...))
		t.Logf("querying 1,000 members took %v with %d dead members and %v with none (ratio %.2f)",
			took, len(want), healthy, float64(took)/float64(healthy))
		if took > healthy*12/10 || !sameWarnings(s.Warnings, want) {
			t.Errorf("QueryFarm() took %v with warnings %v; want at most 120%% of the %v baseline and warnings %v",
				took, s.Warnings, healthy, want)
		}
	})
}

func TestQueryFarmReturnsAfterLastResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "c"}, testMember{id: "b", delay: 300 * time.Millisecond},
			testMember{id: "a", delay: time.Millisecond})

		s, took := queryFarm(t, f)
		if took != 300*time.Millisecond {
			t.Errorf("QueryFarm took %v; want 300ms, the slowest member's delay", took)
		}
		if s.Self != "c" {
			t.Errorf("QueryFarm().Self = %q; want c", s.Self)
		}

		var ids []string
		for _, m := range s.Members {
			ids = append(ids, m.ID)
			if !m.Answered || m.Error != "" || m.Node == nil || m.Node.ID != m.ID {
				t.Errorf("member %s = %+v; want a successful response with a matching node ID", m.ID, m)
			}
		}
		if !slices.Equal(ids, []string{"a", "b", "c"}) {
			t.Errorf("member IDs = %v; want [a b c]", ids)
		}

		if got := memberByID(t, s, "b").LatencyMillis; got != 300 {
			t.Errorf("latency of member b = %d ms; want 300", got)
		}
		if s.Degraded || !s.Ring.Agree || len(s.Warnings) != 0 {
			t.Errorf("Degraded = %v, Ring = %+v, Warnings = %v; want a healthy farm", s.Degraded, s.Ring, s.Warnings)
		}
		if _, queried := f.queried.Load("c"); queried {
			t.Error("QueryFarm queried the local node over the network")
		}
	})
}

func TestQueryFarmTimesOutSlowMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, took := queryFarm(t,
			newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}, testMember{id: "c", delay: time.Second},
				testMember{id: "d", delay: 3 * time.Second}))
		if took != 2*time.Second {
			t.Errorf("QueryFarm took %v; want 2s", took)
		}

		for _, id := range []string{"b", "d"} {
			m := memberByID(t, s, id)
			if m.Answered || m.Node != nil || m.Error != "no response within 2s" || m.LatencyMillis != 2000 {
				t.Errorf("member %s = %+v; want a timeout error after 2s", id, m)
			}
		}
		if c := memberByID(t, s, "c"); !c.Answered {
			t.Errorf("member c = %+v; want a successful response", c)
		}

		want := []adminapi.Warning{
			{Kind: adminapi.WarnUnreachable, Member: "b", Text: "is unreachable: no response within 2s"},
			{Kind: adminapi.WarnUnreachable, Member: "d", Text: "is unreachable: no response within 2s"},
		}
		if !s.Degraded || !sameWarnings(s.Warnings, want) {
			t.Errorf("Degraded = %v, Warnings = %v; want true, %v", s.Degraded, s.Warnings, want)
		}
		if s.Totals.Members != 4 || s.Totals.Answered != 2 {
			t.Errorf("%d of %d members responded; want 2 of 4", s.Totals.Answered, s.Totals.Members)
		}
	})
}

func TestQueryFarmScalesTo1000Members(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, took := queryFarm(t, newFarm(thousandMembers(func(int) time.Duration { return 20 * time.Millisecond })...))
		if s.Totals.Answered != 1000 || s.Degraded {
			t.Errorf("%d members responded and Degraded = %v; want 1000 responses and a healthy farm",
				s.Totals.Answered, s.Degraded)
		}
		if took != 16*20*time.Millisecond {
			t.Errorf("QueryFarm took %v; want 320ms (16 batches of queries at 20ms each)", took)
		}
	})
}

// QueryFarm queries at most 64 responsive members concurrently (P4).
func TestQueryFarmLimitsConcurrentQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(thousandMembers(func(int) time.Duration { return 20 * time.Millisecond })...)
		queryFarm(t, f)
		if got := f.maxInFlight.Load(); got != 64 {
			t.Errorf("peak concurrent queries = %d; want 64", got)
		}
	})
}

func TestQueryFarmToleratesManyHungMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(thousandMembers(func(i int) time.Duration {
			if i < 900 {
				return hangs
			}
			return 200 * time.Millisecond
		})...)

		s, took := queryFarm(t, f)
		if took != 2*time.Second {
			t.Errorf("QueryFarm took %v; want 2s", took)
		}
		if len(s.Members) != 1000 {
			t.Errorf("QueryFarm returned %d members; want 1000", len(s.Members))
		}
		for _, m := range s.Members {
			if want := m.ID == "m0000" || m.ID >= "m0900"; m.Answered != want {
				t.Errorf("member %s: Answered = %v (error %q); want %v", m.ID, m.Answered, m.Error, want)
			}
		}
	})
}

// thousandMembers returns members with the IDs m0000 to m0999. Member i responds after delay(i).
func thousandMembers(delay func(i int) time.Duration) []testMember {
	var out []testMember
	for i := range 1000 {
		out = append(out, testMember{id: fmt.Sprintf("m%04d", i), delay: delay(i)})
	}
	return out
}

func TestQueryFarmReportsMemberErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "b", err: errors.New("connection refused")},
			testMember{id: "c"},
			testMember{id: "d", err: errors.New(strings.Repeat("ä", 1000))})
		f.members[2].node.ID = "other"

		s, took := queryFarm(t, f)
		if took != 0 {
			t.Errorf("QueryFarm took %v; want 0s", took)
		}

		if b := memberByID(t, s, "b"); b.Answered || b.Error != "connection refused" {
			t.Errorf("member b = %+v; want a connection refused error", b)
		}
		c := memberByID(t, s, "c")
		if c.Answered || c.Node != nil || c.Error != `a different node responded at this member's address: "other"` {
			t.Errorf("member c = %+v; want an error reporting that a different node responded", c)
		}
		if d := memberByID(t, s, "d"); len(d.Error) > 310 || !strings.HasSuffix(d.Error, "ä...") {
			t.Errorf("error for member d has %d bytes: %q; want at most 310, truncated at a rune boundary",
				len(d.Error), d.Error)
		}
	})
}

func TestQueryFarmSkipsDepartedMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "b", state: member.Left, delay: hangs})
		s, took := queryFarm(t, f)
		if _, queried := f.queried.Load("b"); queried || took != 0 {
			t.Errorf("QueryFarm contacted the departed member = %v and took %v; want the member skipped without delay",
				queried, took)
		}
		if s.Degraded || len(s.Members) != 1 {
			t.Errorf("Degraded = %v, Members = %+v; want a healthy farm without member b", s.Degraded, s.Members)
		}
	})
}

// A missing host marks the farm as degraded, unless hosts are expected to come and go (ChurnExpected).
func TestQueryFarmReportsMissingHosts(t *testing.T) {
	for _, churn := range []bool{false, true} {
		f := newFarm(testMember{id: "a"}, testMember{id: "c"})
		f.missing = adminapi.MissingHosts{
			Hosts:         []member.Member{{ID: "b", Name: "web-7", State: member.Gone}},
			ChurnExpected: churn,
		}

		s, _ := queryFarm(t, f)
		if got := memberByID(t, s, "b"); got.State != member.Gone || s.Degraded == churn {
			t.Errorf("with ChurnExpected = %v, the missing host is %s and Degraded = %v; want gone and Degraded = %v",
				churn, got.State, s.Degraded, !churn)
		}
		if named := strings.Contains(s.Summary, "web-7 is gone"); named == churn {
			t.Errorf("with ChurnExpected = %v, the summary is %q; want it to mention the missing host = %v",
				churn, s.Summary, !churn)
		}
	}
}

func TestQueryFarmReportsDegradedFarmWithoutServers(t *testing.T) {
	f := newFarm(testMember{id: "a"}, testMember{id: "b"})
	f.missing.Err = errors.New("no server runs")
	if s, _ := queryFarm(t, f); !s.Degraded || s.Totals.Answered != 2 || s.Warnings[0].Kind != adminapi.WarnServers {
		t.Errorf("QueryFarm() = %+v; want a degraded farm with 2 responses and a WarnServers warning", s)
	}
}

func TestQueryFarmWarningsIncludePeerAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "b", state: member.Gone, err: errors.New("is gone")},
			testMember{id: "c", err: errors.New("connection refused")},
			testMember{id: "d", state: member.Gone, err: errors.New("is gone")})
		f.members[1].peer = "10.0.0.2:5947"
		f.members[2].peer = "10.0.0.3:5947"

		s, _ := queryFarm(t, f)
		want := []adminapi.Warning{
			{Kind: adminapi.WarnUnreachable, Member: "b", Text: "is gone (10.0.0.2:5947)"},
			{Kind: adminapi.WarnUnreachable, Member: "c", Text: "is unreachable: 10.0.0.3:5947: connection refused"},
			{Kind: adminapi.WarnUnreachable, Member: "d", Text: "is gone"},
		}
		if !s.Degraded || !sameWarnings(s.Warnings, want) {
			t.Errorf("Degraded = %v, Warnings =\n%v\nwant true and\n%v", s.Degraded, s.Warnings, want)
		}
	})
}

func TestQueryFarmRespectsContextDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Second, nil)
		defer cancel()

		start := time.Now()
		_, err := adminserver.QueryFarm(ctx, newFarm(testMember{id: "a"}, testMember{id: "b", delay: hangs}),
			time.Minute)
		if !errors.Is(err, context.DeadlineExceeded) || time.Since(start) != time.Second {
			t.Errorf("QueryFarm() = %v after %v; want DeadlineExceeded after 1s", err, time.Since(start))
		}
	})
}

// QueryFarm contacts a member directly only if no other member has forwarded its status.
func TestQueryFarmFallsBackToDirectQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(testMember{id: "a"}, testMember{id: "delivered", gathered: true},
			testMember{id: "behind", delay: 900 * time.Millisecond}, testMember{id: "forwarder", delay: hangs})
		f.gatherHangs = true

		s, took := queryFarm(t, f)
		if took != 2*time.Second || s.Totals.Answered != 3 || memberByID(t, s, "forwarder").Answered {
			t.Errorf("%d members responded in %v; want 3 members (all except the hung member) in 2s",
				s.Totals.Answered, took)
		}
		if _, queried := f.queried.Load("delivered"); queried {
			t.Error("QueryFarm directly queried a member whose status was already forwarded")
		}
	})
}
