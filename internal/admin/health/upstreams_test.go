package health_test

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// A member can cause such an outage, and hosts then get old digests of tags.
var down = adminapi.UpstreamStats{Requests: 9, Problem: "no route", Cause: adminapi.CauseConnection, Repeated: true}

func TestAMemberCannotHideThatNoOtherNodeReachesAnUpstream(t *testing.T) {
	with := func(id string, stats adminapi.UpstreamStats) adminapi.NodeStatus {
		return adminapi.NodeStatus{
			Trust:    adminapi.NodeTrust{Server: id == "a"},
			Upstream: adminapi.Upstream{Upstreams: map[string]adminapi.UpstreamStats{"docker.io": stats}},
		}
	}
	for _, report := range []adminapi.UpstreamStats{down, {Requests: 1}} {
		s := assess(testMember{id: "a", node: with("a", down)},
			testMember{id: "liar", node: with("liar", report)})
		if !s.Degraded {
			t.Errorf("with a report of %+v: %q; want a degraded farm", report, s.Summary)
		}
	}
}

func TestUnreachableUpstreamDegradesTheFarmWhenNoMemberReachesIt(t *testing.T) {
	for _, test := range []struct {
		name     string
		reports  []adminapi.UpstreamStats // of each member
		text     string                   // "": no warning
		degraded bool
	}{
		{"all reach it", []adminapi.UpstreamStats{{Requests: 3}, {}}, "", false},
		{
			"one does not",
			[]adminapi.UpstreamStats{down, {Requests: 1}, {}},
			"docker.io fails on 1 of 3 members (0): no route", false,
		},
		{
			"none does",
			[]adminapi.UpstreamStats{down, down},
			"docker.io fails on 2 of 2 members: no route", true,
		},
		{
			"who has not asked does not know",
			[]adminapi.UpstreamStats{down, {}},
			"docker.io fails on 1 of 2 members (0): no route", true,
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var members []testMember
				for i, stats := range test.reports {
					m := testMember{id: fmt.Sprint(i)}
					m.node.Upstream.Upstreams = map[string]adminapi.UpstreamStats{"docker.io": stats}
					members = append(members, m)
				}
				s := assess(members...)
				var want []adminapi.Warning
				if test.text != "" {
					want = []adminapi.Warning{{Kind: adminapi.WarnUpstream, Text: test.text}}
				}
				if s.Degraded != test.degraded || !sameWarnings(s.Warnings, want) {
					t.Errorf("degraded %v, warnings %v; want %v, %v", s.Degraded, s.Warnings, test.degraded, want)
				}
			})
		})
	}
}
