package health_test

import (
	"context"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestSummaryReportsProblemAndAdvice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type node = adminapi.NodeStatus
		old := time.Now().Add(-25 * time.Hour)
		full := adminapi.Store{
			DiskBytes:    100 << 30,
			FreeBytes:    14 << 30,
			MinFreeBytes: 20 << 30,
			MaxBytes:     20 << 30,
			BudgetBytes:  2 << 30,
		}
		quota := adminapi.Upstream{
			Upstreams: map[string]adminapi.UpstreamStats{"docker.io": {RateLimit: 100, RateRemaining: 9}},
		}

		for _, row := range []struct {
			b     testMember
			want  string
			since time.Time
		}{
			{b: testMember{node: node{LastEngineRequest: old}}, want: "All is well."},
			{b: testMember{node: node{Savings: adminapi.Savings{Since: old}}}, want: "All is well."},
			{
				testMember{node: node{Store: full, WarningsSince: map[string]time.Time{"disk": old}}},
				"The farm works, but on b, the cache was reduced to 2 GiB: only 14% of the disk is free, " +
					"but cache.min_free is 20%; free disk space", old,
			},
			{
				b:    testMember{node: node{Upstream: quota}},
				want: "The farm works, but on b, docker.io last reported only 9 of 100 pulls",
			},
			{
				b:    testMember{node: node{Store: full, RingDisagreements: []string{"x"}}},
				want: "The farm needs attention: on b, the hash ring has been out of sync with x for",
			},
			{
				b: testMember{err: context.DeadlineExceeded},
				want: "The farm needs attention: this host cannot reach any other member; " +
					"check this host's own network first",
			},
			{
				b:    testMember{err: syscall.ECONNREFUSED},
				want: "The farm needs attention: b is unreachable: connection refused; check",
			},
		} {
			row.b.id = "b"
			s := assess(testMember{id: "a"}, row.b)
			if !strings.HasPrefix(s.Summary, row.want) || len(s.Warnings) > 0 && !s.Warnings[0].Since.Equal(row.since) {
				t.Errorf("summary = %q, warnings = %#v; want prefix %q and start time %v",
					s.Summary, s.Warnings, row.want, row.since)
			}
		}
	})
}

func TestSummaryReportsJoiningNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		joining := testMember{id: "b", state: member.Joining}
		searching := testMember{
			id:   "b",
			node: adminapi.NodeStatus{Catalog: &adminapi.NodeCatalog{State: adminapi.CatalogWaiting}},
		}

		for _, members := range [][]testMember{{joining}, {{id: "a"}, joining}, {searching}} {
			s := assess(members...)
			if want := "Node b is still joining"; !strings.HasPrefix(s.Summary, want) || s.Degraded {
				t.Errorf("summary = %q, degraded = %v; want prefix %q, false", s.Summary, s.Degraded, want)
			}
		}
	})
}

func TestAdviceShowsHowToRemoveUnreachableHost(t *testing.T) {
	s := assess(testMember{id: "a"}, testMember{id: "b", err: syscall.ECONNREFUSED})

	if got, want := s.Warnings[0].Advice, "`p2pctl node rm b`"; !strings.Contains(got, want) {
		t.Errorf("advice = %q; want it to contain %q", got, want)
	}
}

func TestAdviceUsesNodeIDIfHostNameIsAmbiguous(t *testing.T) {
	s := assess(testMember{id: "id-1", name: "web"}, testMember{id: "id-2", name: "web", err: syscall.ECONNREFUSED})

	if got, want := s.Warnings[0].Advice, "`p2pctl node rm id-2`"; !strings.Contains(got, want) {
		t.Errorf("advice = %q; want it to contain %q", got, want)
	}
}

func TestAddPinTagsMatchesOnlyShortDigests(t *testing.T) {
	const short = "sha256:aaaaaaaaaaaa"
	full := "sha256:" + strings.Repeat("a", 64)
	name, err := oci.ParseImage("docker.io/team/web:stable@" + full)
	if err != nil {
		t.Fatal(err)
	}

	for text, want := range map[string]string{
		"image " + short + ": no space":        "image " + short + " (docker.io/team/web:stable): no space",
		"`p2pctl image inspect " + short + "`": "`p2pctl image inspect docker.io/team/web:stable`",
		"pull team/web@" + full + ": EOF":      "pull team/web@" + full + ": EOF",
		"truncated " + full[:30]:               "truncated " + full[:30],
	} {
		s := adminapi.FarmStatus{
			Summary:  text,
			Warnings: []adminapi.Warning{{Text: text, Advice: text}},
			Pins:     []imageapi.Pin{{Name: name}},
		}

		health.AddPinTags(&s)
		if w := s.Warnings[0]; s.Summary != want || w.Text != want || w.Advice != want {
			t.Errorf("AddPinTags(%q) = %q, %q, %q; want %q", text, s.Summary, w.Text, w.Advice, want)
		}
	}
}
