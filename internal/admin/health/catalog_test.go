package health_test

import (
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// catalogMember returns a member that reports the given uptime (in seconds), catalog state and hosted image statistics.
func catalogMember(id string, up int64, c adminapi.NodeCatalog, h adminapi.Hosted) testMember {
	return testMember{id: id, node: adminapi.NodeStatus{UptimeSeconds: up, Catalog: &c, Hosted: &h}}
}

func warningTexts(s *adminapi.FarmStatus) string {
	var out []string
	for _, w := range s.Warnings {
		out = append(out, fmt.Sprintf("%s %s: %s", w.Kind, w.Member, w.Text))
	}
	return fmt.Sprintf("%q", out)
}

func TestFarmStatusSummarizesHostedContent(t *testing.T) {
	hosted := adminapi.Hosted{Prefix: "farm.internal", Blobs: 2, Bytes: 10, Uploads: 1, Copies: 3}
	s := assess(
		catalogMember("a", 100,
			adminapi.NodeCatalog{State: adminapi.CatalogVoter, ID: "x", Leader: "a", Commit: 9}, hosted),
		catalogMember("b", 100,
			adminapi.NodeCatalog{State: adminapi.CatalogNonVoter, ID: "x", Leader: "c", Commit: 7}, hosted),
		testMember{id: "c"},
	)
	if s.Degraded || len(s.Warnings) > 0 {
		t.Errorf("warnings = %s; want a healthy farm with no warnings", warningTexts(s))
	}

	want := adminapi.Hosted{
		Prefix:  "farm.internal",
		Blobs:   4,
		Bytes:   20,
		Uploads: 2,
		Copies:  3,
	}
	if s.Hosted == nil || *s.Hosted != want {
		t.Errorf("Hosted = %+v; want %+v", s.Hosted, want)
	}

	c := s.Catalog
	if c == nil ||
		c.ID != "x" || c.Leader != "a" || c.Commit != 9 || c.LiveVoters != 1 ||
		c.States[adminapi.CatalogNonVoter] != 1 {
		t.Errorf("Catalog = %+v; want ID x, leader a, commit 9, 1 voter and 1 non-voter", s.Catalog)
	}

	if s := assess(testMember{id: "c"}); s.Hosted != nil || s.Catalog != nil {
		t.Errorf("Hosted = %+v, Catalog = %+v; want both nil when no member reports them", s.Hosted, s.Catalog)
	}
}

// Members that report the same problem with the catalog or with hosted images share a single warning.
func TestAssessFarmMergesIdenticalCatalogWarnings(t *testing.T) {
	voter := adminapi.NodeCatalog{State: adminapi.CatalogVoter, ID: "x", Leader: "a"}
	lost := adminapi.NodeCatalog{State: adminapi.CatalogNoQuorum, ID: "x", Problem: "disk full"}
	waiting := adminapi.NodeCatalog{State: adminapi.CatalogWaiting}
	three := adminapi.Hosted{Copies: 3}

	for _, row := range []struct {
		name     string
		members  []testMember
		degraded bool
		want     string
	}{
		{
			"no quorum",
			[]testMember{catalogMember("a", 100, lost, three), catalogMember("b", 100, lost, three)},
			true,
			`["catalog : no quorum"]`,
		},
		{
			"one member without quorum",
			[]testMember{catalogMember("a", 100, voter, three), catalogMember("b", 100, lost, three)},
			true,
			`["catalog b: no quorum"]`,
		},
		{
			"two members without quorum",
			[]testMember{
				catalogMember("a", 100, voter, three),
				catalogMember("b", 100, lost, three),
				catalogMember("c", 100, lost, three),
			},
			true,
			`["catalog : no quorum (reported by b, c)"]`,
		},
		{"just started", []testMember{catalogMember("a", 10, waiting, three)}, false, `[]`},
		{
			"still waiting for catalog",
			[]testMember{catalogMember("a", 100, waiting, three)},
			true,
			`["catalog : waiting for a catalog"]`,
		},
		{
			"two catalogs",
			[]testMember{
				catalogMember("a", 1, voter, three),
				catalogMember("b", 1, adminapi.NodeCatalog{State: adminapi.CatalogVoter, ID: "y"}, three),
			},
			true, `["catalog : members report 2 catalogs, but a farm must have only one: x, y"]`,
		},
		{
			"voter with full disk",
			[]testMember{
				catalogMember("a", 1,
					adminapi.NodeCatalog{State: adminapi.CatalogVoter, ID: "x", Problem: "disk full"}, three),
				catalogMember("b", 1, voter, three),
			},
			true, `["catalog a: disk full"]`,
		},
		{
			"under-replicated blobs",
			[]testMember{
				catalogMember("a", 1, voter, adminapi.Hosted{Copies: 3, UnderreplicatedBlobs: 2, Repairing: 1}),
				catalogMember("b", 1, voter, adminapi.Hosted{Copies: 3, UnderreplicatedBlobs: 1}),
			},
			true,
			`["copies : the farm has fewer than 3 copies of 2 of its hosted blobs, and is replicating 1 of them"]`,
		},
		{
			"lost and at-risk blobs",
			[]testMember{
				catalogMember("a", 1, voter,
					adminapi.Hosted{Copies: 3, UnderreplicatedBlobs: 3, AtRiskBlobs: 2, Lost: 1}),
			},
			true,
			`["copies : no running server has a copy of 1 of the hosted blobs; ` +
				`start the missing servers, or see Lost images in the runbook" ` +
				`"copies : 2 of the hosted blobs could be lost if one more server fails"]`,
		},
		{
			"no users",
			[]testMember{catalogMember("a", 1, voter, adminapi.Hosted{Copies: 3, AnonymouslyWritable: true})},
			false,
			`["access : the farm has no users, so every client on every host can replace or delete hosted images"]`,
		},
		{
			"different settings",
			[]testMember{
				catalogMember("a", 1, voter, adminapi.Hosted{Copies: 2, Prefix: "p.q"}),
				catalogMember("b", 1, voter, three),
			},
			true,
			`["copies : hosted.copies differs between members: [2 3]" ` +
				`"copies : hosted.prefix differs between members: [\"\" \"p.q\"]"]`,
		},
	} {
		if s := assess(row.members...); warningTexts(s) != row.want || s.Degraded != row.degraded {
			t.Errorf("%s: warnings = %s, degraded = %v; want %s, %v",
				row.name, warningTexts(s), s.Degraded, row.want, row.degraded)
		}
	}
}
