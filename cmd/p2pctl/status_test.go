package main

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/pulls"
)

func TestStatusOmitsTransferRatesAfterMemberRestart(t *testing.T) {
	sample := func(boot string, second, sent int64) adminapi.MemberStatus {
		return adminapi.MemberStatus{
			LastSeen: time.Unix(second, 0),
			Node:     &adminapi.NodeStatus{BootID: boot, Peers: adminapi.Peers{BytesSent: sent}},
		}
	}

	for boot, want := range map[string]string{"same": "0.0 MiB/s,2.4 MiB/s,0.0 MiB/s", "restarted": ",,"} {
		if got := strings.Join(memberRates(sample("same", 1, 1e6), sample(boot, 3, 6e6)), ","); got != want {
			t.Errorf("transfer rates of a member with boot ID %q = %s; want %s", boot, got, want)
		}
	}
}

func TestCommandsInMonitoringGuideAreTested(t *testing.T) {
	document, _ := os.ReadFile("../../docs/monitoring.md")
	script, _ := os.ReadFile("testdata/farm/monitoring.txtar")
	commands := regexp.MustCompile(`(?m)^p2pctl .*`).FindAllString(string(document), -1)
	if len(commands) == 0 {
		t.Fatal("found no p2pctl commands in docs/monitoring.md")
	}

	for _, command := range commands {
		if !strings.Contains(string(script), command) {
			t.Errorf("monitoring.txtar does not run %q", command)
		}
	}
}

func (fileNode) FarmSavings(*adminapi.FarmStatus) adminapi.Savings { return adminapi.Savings{} }

func (fileNode) Pins(context.Context, bool) ([]imageapi.Pin, int) { return nil, 0 }

func (fileNode) Pulls(context.Context, string, pulls.Query) ([]pulls.Pull, error) { return nil, nil }

func TestStatusTruncatesOutputForLargeFarm(t *testing.T) {
	s := adminapi.FarmStatus{Totals: adminapi.Totals{Members: 1000}}
	for i := range 1000 {
		id := fmt.Sprintf("host-%03d", i)
		s.Members = append(s.Members,
			adminapi.MemberStatus{ID: id, Node: &adminapi.NodeStatus{}})
		if i >= 700 {
			s.Warnings = append(s.Warnings,
				adminapi.Warning{Kind: adminapi.WarnDisk, Member: id, Text: "full", Advice: "free it"})
		}
	}
	s.Warnings = slices.Insert(s.Warnings, 0,
		adminapi.Warning{Kind: adminapi.WarnAlarm, Member: "host-500", Text: "broken"})

	text := statusView{}.text(s)
	lines := strings.Split(text, "\n")
	if len(lines) > 40 || !strings.HasPrefix(lines[3], "host-500") {
		t.Errorf("status output:\n%s\nwant at most 40 lines, with host-500 listed first", text)
	}
	for _, want := range []string{"and 980 more hosts", "broken", `and 297 more of type "disk"`, "free it"} {
		if !strings.Contains(text, want) {
			t.Errorf("status output:\n%s\nwant it to contain %q", text, want)
		}
	}

	if rows := strings.Count(statusView{all: true}.text(s), "host-"); rows != 1301 {
		t.Errorf("status --all prints %d host names; want 1301 (1000 rows and 301 warnings)", rows)
	}
}

func TestStatusPrintsEachProblemOnce(t *testing.T) {
	s := adminapi.FarmStatus{
		Summary:  "The farm needs attention: a is gone; start it.",
		Degraded: true,
		Warnings: []adminapi.Warning{
			{Kind: adminapi.WarnUnreachable, Member: "a", Text: "is gone", Advice: "start it", Degrades: true},
			{Kind: adminapi.WarnUnreachable, Member: "b", Text: "is gone", Advice: "start it", Degrades: true},
		},
	}

	text := statusView{}.text(s)

	for _, problem := range []string{"a is gone", "b is gone"} {
		if strings.Count(text, problem) != 1 || !strings.Contains(text, problem+"\n  to do: start it") {
			t.Errorf("status output:\n%s\nwant %q once, with its advice on the next line", text, problem)
		}
	}
}

func TestStatusNoticeIsNotRed(t *testing.T) {
	s := adminapi.FarmStatus{Warnings: []adminapi.Warning{{Kind: adminapi.WarnPin, Text: "a pin expires"}}}

	got := statusView{colour: true}.text(s)
	if !strings.Contains(got, "a pin expires") || strings.Contains(got, "\x1b") {
		t.Errorf("status = %q; want the notice without colour", got)
	}
}

func TestStatusSanitizesSummary(t *testing.T) {
	got := statusView{}.text(adminapi.FarmStatus{Summary: "\x1b[2J"})

	if want := "?[2J\n"; !strings.HasPrefix(got, want) {
		t.Errorf("status = %q; want the prefix %q", got, want)
	}
}
