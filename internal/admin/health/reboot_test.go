package health_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// threeServers returns a healthy farm with the voters a, b and c, and the agent d.
func threeServers() (*adminapi.FarmStatus, adminapi.CatalogStatus) {
	s := &adminapi.FarmStatus{Hosted: &adminapi.Hosted{Copies: 2}, Totals: adminapi.Totals{Answered: 4}}
	c := adminapi.CatalogStatus{Quorum: 2}
	for _, id := range []string{"a", "b", "c", "d"} {
		m := member.Member{ID: id, Server: id != "d", Egress: true, State: member.Active}
		s.Members = append(s.Members,
			adminapi.MemberStatus{Member: m, Node: &adminapi.NodeStatus{Hosted: &adminapi.Hosted{}}})
		if m.Server {
			c.Voters = append(c.Voters, adminapi.Voter{Node: id, Alive: true})
		}
	}
	return s, c
}

func TestAssessReboots(t *testing.T) {
	type status = *adminapi.FarmStatus
	type catalog = *adminapi.CatalogStatus
	drained := &adminapi.Drain{Drained: true}

	for _, c := range []struct {
		name   string
		change func(status, catalog)
		risk   string
		want   []string // the members that have a risk
	}{
		{"healthy", func(status, catalog) {}, "", nil},
		{"drained", func(s status, _ catalog) { s.Members[0].Node.Drain = drained }, "no quorum", []string{"b", "c"}},
		{"drained, then a failure", func(s status, c catalog) {
			s.Members[0].Node.Drain = drained
			s.Members[1].Node = nil
			c.Voters[1].Alive = false
		}, "no quorum", []string{"a", "c"}},
		{"unnoticed failure", func(s status, _ catalog) { s.Members[1].Node = nil }, "no quorum", []string{"a", "c"}},
		{"full disk", func(_ status, c catalog) { c.Voters[2].Problem = "full" }, "no quorum", []string{"a", "b"}},
		{"unknown catalog", func(_ status, c catalog) { c.Voters = nil }, "not known", []string{"a", "b", "c"}},
		{"single node", func(s status, _ catalog) {
			s.Members = s.Members[:1]
			s.Totals.Answered = 1
		}, "", nil},
		{"last replica", func(s status, _ catalog) {
			s.Hosted.AtRiskBlobs = 1
			s.Members[0].Node.Hosted.Blobs = 1
		}, "no other reachable replica", []string{"a"}},
		{"last egress", func(s status, _ catalog) {
			s.Members[0].Egress = false
			s.Members[1].Egress = false
		}, "resolve tags", []string{"c"}},
		{"draining", func(s status, _ catalog) {
			s.Members[3].Node.Drain = &adminapi.Drain{Waiting: "transfers end"}
		}, "has not finished", []string{"d"}},
		{"upload", func(s status, _ catalog) { s.Members[0].Node.Hosted.Uploads = 1 }, "1 upload ", []string{"a"}},
		{"download", func(s status, _ catalog) { s.Members[3].Node.Swarms.Fetching = 2 }, "2 downloads", []string{"d"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, voters := threeServers()
			c.change(s, &voters)
			health.AssessReboots(s, voters)

			for _, m := range s.Members {
				hasRisk := len(m.RebootRisks) == 1 && strings.Contains(m.RebootRisks[0], c.risk)
				if want := slices.Contains(c.want, m.ID); want && !hasRisk || !want && m.RebootRisks != nil {
					t.Errorf("RebootRisks of %s = %q; want %q only for %v", m.ID, m.RebootRisks, c.risk, c.want)
				}
			}
		})
	}
}
