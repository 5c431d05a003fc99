package main

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A server that reaches none of its seeds may be the first one, or behind a firewall. Every command that the operator
// would try next must mention both possibilities.
func TestFirewallAdviceOnIsolatedServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		n.Stop()
		testfarm.NoError(t, os.RemoveAll(n.Config.DataDir))
		n.Config.Catalog.Expect = 3
		n.Config.Gossip.Seeds = []string{n.GossipAddress(), f.Outside.IP().String()}
		n.Start()
		time.Sleep(2 * time.Minute)

		a, joined := appAt(t, n)
		check := trust.SeedCheck{HasSelf: true, Other: f.Outside.IP().String()}
		testfarm.NoError(t, a.reportJoin(t.Context(), firstServerSummary(check, 0)))
		status, err := n.Admin().BriefStatus(t.Context(), time.Second)
		testfarm.NoError(t, err)
		checks := memberChecks(t, n)

		for command, text := range map[string]string{
			"join":   joined.String(),
			"status": status.Summary,
			"doctor": checks,
		} {
			if !strings.Contains(text, member.FirewallAdvice) {
				t.Errorf("%s printed %q; want it to include %q", command, text, member.FirewallAdvice)
			}
		}
		if !strings.Contains(checks, "× members") {
			t.Errorf("doctor printed %q; want the members check to fail", checks)
		}
	})
}

func TestFirewallAdviceNeedsOtherSeed(t *testing.T) {
	for _, expect := range []int{0, 1, 3} {
		if got := firstServerSummary(trust.SeedCheck{HasSelf: true}, expect); strings.Contains(got, "firewall") {
			t.Errorf("summary with --expect %d and no other seed = %q; want no mention of a firewall", expect, got)
		}
	}
}

func TestFirewallAdviceForContainersNeedsUfw(t *testing.T) {
	const rules = "\n  sudo ufw allow in on docker0 to any port 5021 proto tcp" +
		"\n  sudo ufw allow in on br-+ to any port 5021 proto tcp"
	for settings, wantsRules := range map[string]bool{
		"# Set ENABLED=yes to start on boot\nENABLED=no\n": false,
		"LOGLEVEL=low\nENABLED=yes\n":                      true,
		`ENABLED="yes"`:                                    true,
	} {
		got := ufwAdvice(fstest.MapFS{"etc/ufw/ufw.conf": {Data: []byte(settings)}}, "docker", "5021")
		if strings.HasSuffix(got, rules) != wantsRules || (got != "") != wantsRules {
			t.Errorf("ufwAdvice() with %q = %q; want rules = %v", settings, got, wantsRules)
		}
	}

	enabled := fstest.MapFS{"etc/ufw/ufw.conf": {Data: []byte("ENABLED=yes")}}
	if got := ufwAdvice(enabled, "podman", "5021"); got == "" || strings.Contains(got, "docker0") {
		t.Errorf("ufwAdvice() for Podman = %q; want a rule, but not for Docker's bridge", got)
	}
	if got := ufwAdvice(fstest.MapFS{}, "docker", "5021"); got != "" {
		t.Errorf("ufwAdvice() without ufw = %q; want none", got)
	}
}
