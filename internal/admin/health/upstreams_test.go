package health_test

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// down is the status of an upstream that a member has repeatedly failed to reach.
var down = adminapi.UpstreamStats{Requests: 9, Problem: "no route", Cause: adminapi.CauseConnection, Repeated: true}

// A malicious member must not be able to hide an upstream outage by claiming that it can reach the upstream. Operators
// need the warning because tags resolve to stale digests during an outage.
func TestMaliciousMemberCannotHideUpstreamOutage(t *testing.T) {
	nodeStatus := func(id string, stats adminapi.UpstreamStats) adminapi.NodeStatus {
		return adminapi.NodeStatus{
			Trust:    adminapi.NodeTrust{Server: id == "a"},
			Upstream: adminapi.Upstream{Upstreams: map[string]adminapi.UpstreamStats{"docker.io": stats}},
		}
	}

	for _, report := range []adminapi.UpstreamStats{down, {Requests: 1}} {
		s := assess(testMember{id: "a", node: nodeStatus("a", down)},
			testMember{id: "liar", node: nodeStatus("liar", report)})
		if !s.Degraded {
			t.Errorf("when the agent reports %+v: summary = %q; want a degraded farm", report, s.Summary)
		}
	}
}

// An upstream failure degrades the farm only if no member has reached the upstream.
func TestAssessFarmReportsUnreachableUpstream(t *testing.T) {
	for _, test := range []struct {
		name     string
		reports  []adminapi.UpstreamStats // one report per member
		text     string                   // expected warning, or "" for none
		degraded bool
	}{
		{"no failures", []adminapi.UpstreamStats{{Requests: 3}, {}}, "", false},
		{
			"one member fails",
			[]adminapi.UpstreamStats{down, {Requests: 1}, {}},
			"docker.io fails on 1 of 3 members (0): no route", false,
		},
		{
			"all members fail",
			[]adminapi.UpstreamStats{down, down},
			"docker.io fails on 2 of 2 members: no route", true,
		},
		{
			"one member fails and one is idle",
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
					t.Errorf("degraded = %v, warnings = %v; want %v, %v", s.Degraded, s.Warnings, test.degraded, want)
				}
			})
		})
	}
}
