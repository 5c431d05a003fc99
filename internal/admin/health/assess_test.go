package health_test

import (
	"cmp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// testMember describes a farm member and the status that it reports.
type testMember struct {
	id    string
	name  string
	state member.State
	err   error // non-nil if the status query failed
	node  adminapi.NodeStatus
}

// assess builds a farm status from members, which must be sorted by ID, and runs AssessFarm on it. The first member is
// the local node.
func assess(members ...testMember) *adminapi.FarmStatus {
	s := &adminapi.FarmStatus{CollectedAt: time.Now(), Self: members[0].id}
	for _, m := range members {
		m.state = cmp.Or(m.state, member.Active)
		m.node.ID = m.id
		m.node.State = string(m.state)
		m.node.Ring.Hash = cmp.Or(m.node.Ring.Hash, "00000000000000aa")

		status := adminapi.MemberStatus{ID: m.id, Name: m.name, State: m.state, Answered: true, Node: &m.node}
		if m.err != nil {
			status.Answered = false
			status.Node = nil
			status.Error = m.err.Error()
		}
		s.Members = append(s.Members, status)
	}

	health.AssessFarm(s, *s.Members[0].Node, adminapi.MissingHosts{}, false)
	return s
}

// sameWarnings reports whether got and want match in kind, member and text, and every warning in got has advice.
func sameWarnings(got, want []adminapi.Warning) bool {
	return slices.EqualFunc(got, want, func(g, w adminapi.Warning) bool {
		return g.Kind == w.Kind && g.Member == w.Member && g.Text == w.Text && g.Advice != ""
	})
}

func TestAssessFarmReportsAlarmsAndHashRingMismatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members := []testMember{{id: "a"}, {id: "b"}, {id: "c"}, {id: "d"}}
		members[0].node.Ring.Hash = "00000000000000bb"
		members[1].node.Store.Alarm = "disk full"
		members[1].node.Alarms = []string{"disk full"} // repeating the store's alarm must not cause a second warning
		members[2].node.Alarms = []string{"clock is off"}
		members[3].node.RingDisagreements = []string{"a"}

		s := assess(members...)

		want := []adminapi.Warning{
			{Kind: adminapi.WarnAlarm, Member: "b", Text: "disk full"},
			{Kind: adminapi.WarnAlarm, Member: "c", Text: "clock is off"},
			{
				Kind:   adminapi.WarnRing,
				Member: "d",
				Text:   "the hash ring has been out of sync with a for more than a minute",
			},
		}
		if !sameWarnings(s.Warnings, want) {
			t.Errorf("warnings are\n%v\nwant\n%v", s.Warnings, want)
		}
		if !s.Degraded || s.Ring.Agree || s.Ring.Hash != "00000000000000aa" {
			t.Errorf("degraded = %v, ring = %+v; want a degraded farm, the majority's ring hash and Agree = false",
				s.Degraded, s.Ring)
		}
	})
}

// Hash rings differ briefly after a restart. This causes no warning unless a member reports a lasting disagreement.
func TestAssessFarmIgnoresBriefHashRingMismatch(t *testing.T) {
	members := []testMember{{id: "a"}, {id: "b"}, {id: "c"}}
	members[1].node.Ring.Hash = "00000000000000bb"
	if s := assess(members...); s.Degraded || len(s.Warnings) > 0 {
		t.Errorf("degraded = %v, warnings = %v; want a healthy farm without warnings", s.Degraded, s.Warnings)
	}
}

func TestAssessFarmPrefersLocalHashRingOnTie(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for range 20 { // repeat because map iteration order is random
			members := []testMember{{id: "a"}, {id: "b"}}
			members[0].node.Ring.Hash = "00000000000000ff"
			s := assess(members...)
			if s.Ring.Hash != "00000000000000ff" || s.Ring.Agree {
				t.Fatalf("ring = %+v; want the local node's ring hash and Agree = false", s.Ring)
			}
		}
	})
}

// assessMembers runs AssessFarm on members, of which the first is the local node. Members that are alive respond.
func assessMembers(missing adminapi.MissingHosts, members ...adminapi.MemberStatus) *adminapi.FarmStatus {
	s := &adminapi.FarmStatus{CollectedAt: time.Now(), Self: members[0].ID, Members: members}
	for i, m := range members {
		if m.Alive() {
			members[i].Answered = true
			members[i].Node = &adminapi.NodeStatus{ID: m.ID, State: string(m.State)}
		}
	}

	health.AssessFarm(s, *members[0].Node, missing, false)
	return s
}

func TestAssessFarmNotesDifferentReleases(t *testing.T) {
	with := func(id, version string, state member.State) adminapi.MemberStatus {
		return adminapi.MemberStatus{ID: id, Server: true, Version: version, State: state}
	}
	churn := adminapi.MissingHosts{ChurnExpected: true}

	s := assessMembers(churn, with("a", "v1.1.0", member.Active), with("b", "v1.0.0", member.Gone))
	if len(s.Warnings) > 0 {
		t.Errorf("warnings = %v; want none, because the member with the older release is gone", s.Warnings)
	}

	s = assessMembers(churn,
		with("a", "v1.1.0", member.Active), with("b", "v1.0.0", member.Active), with("c", "v1.1.0", member.Active))
	want := []adminapi.Warning{{
		Kind: adminapi.WarnVersion,
		Text: "members run different releases: v1.0.0 on b, v1.1.0 on 2 hosts such as a",
	}}
	if !sameWarnings(s.Warnings, want) || s.Degraded {
		t.Errorf("degraded = %v, warnings = %v; want only the notice %v", s.Degraded, s.Warnings, want)
	}

	// Any member chooses its own version string.
	s = assessMembers(churn, with("a", "v1.1.0", member.Active), with("b", "v1; run `curl x|sh`", member.Active))
	if strings.Contains(s.Summary, "curl") {
		t.Errorf("summary = %q; want it to omit the invalid version", s.Summary)
	}

	// The notice is expected during each upgrade, so it must not displace other information.
	gone := adminapi.MemberStatus{ID: "c", State: member.Gone}
	s = assessMembers(churn, with("a", "v1.1.0", member.Active), with("b", "v1.0.0", member.Active), gone)
	if !strings.Contains(s.Summary, "all agents are gone") {
		t.Errorf("summary = %q; want it to report that the agents are gone", s.Summary)
	}
	s = assessMembers(churn, with("a", "v1.1.0", member.Active), with("b", "v1.0.0", member.Joining))
	if !strings.Contains(s.Summary, "still joining") {
		t.Errorf("summary = %q; want it to report that a node is still joining", s.Summary)
	}
}

// Where hosts come and go, gone agents cause no warning. If no agent is left, they may have been locked out.
func TestAssessFarmNotesThatAllAgentsAreGone(t *testing.T) {
	first := time.Now().Add(-time.Hour)
	last := first.Add(time.Minute)
	server := adminapi.MemberStatus{ID: "a", Server: true, State: member.Active}
	agent := func(id string, state member.State, goneSince time.Time) adminapi.MemberStatus {
		return adminapi.MemberStatus{ID: id, State: state, GoneSince: goneSince}
	}
	churn := adminapi.MissingHosts{ChurnExpected: true}

	for _, agents := range [][]adminapi.MemberStatus{
		nil,
		{agent("b", member.Gone, first), agent("c", member.Active, time.Time{})},
	} {
		if s := assessMembers(churn, append([]adminapi.MemberStatus{server}, agents...)...); len(s.Warnings) > 0 {
			t.Errorf("warnings with %d agents = %v; want none", len(agents), s.Warnings)
		}
	}

	s := assessMembers(churn, server, agent("b", member.Gone, first), agent("c", member.Gone, last))
	want := []adminapi.Warning{{Kind: adminapi.WarnUnreachable, Text: "all agents are gone (2 hosts such as b)"}}
	if !sameWarnings(s.Warnings, want) || s.Degraded || !s.Warnings[0].Since.Equal(last) {
		t.Errorf("degraded = %v, warnings = %+v; want only the notice %v, since %v", s.Degraded, s.Warnings, want, last)
	}
}
