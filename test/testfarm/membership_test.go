package testfarm_test

import (
	"errors"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// hasAlarm reports whether the node's status has an alarm with that text.
func hasAlarm(n *testfarm.Node, text string) bool {
	return slices.ContainsFunc(n.MustStatus().Alarms, func(alarm string) bool { return strings.Contains(alarm, text) })
}

func TestANodeWithoutATokenServesPullsUntilItCanJoin(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	f.SettleCatalog(f.Nodes...)
	i := image(t, f, 5300, "library/waiting", "latest", 1<<20)
	tokenFile := filepath.Join(t.TempDir(), "token")
	n := f.Add(func(c *node.Config) {
		testfarm.Hosting(1, c)
		c.Trust.Mode, c.Trust.TokenFile = trust.Auto, tokenFile
	})
	manifestAt(t, n, "library/waiting", i)
	hostedAt(t, n, "waiting/app").unavailable(http.MethodPost, "/blobs/uploads/", nil)
	if !hasAlarm(n, tokenFile) {
		t.Errorf("alarms of a node without a token = %q; want one that names %s", n.MustStatus().Alarms, tokenFile)
	}
	token := newToken(t, f, 1)
	if err := os.WriteFile(tokenFile, []byte(token+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	f.Settle()
	f.SettleCatalog(f.Nodes...)
	f.Eventually("a member without alarms", func() bool { return len(n.MustStatus().Alarms) == 0 })
}

func TestInitFoundsAFarmAlthoughJoinIsSet(t *testing.T) {
	t.Parallel()
	f := testfarm.Start(t, testfarm.Options{})
	add := func(token string, join ...string) *testfarm.Node {
		return f.Add(func(c *node.Config) {
			testfarm.Hosting(0, c)
			c.Trust.Mode, c.Trust.Token, c.Gossip.Seeds = trust.Auto, token, join
		})
	}
	first := add("", "127.0.0.1:1")
	if !hasAlarm(first, "p2pctl init") {
		t.Errorf("alarms of a node with join and no farm = %q; want one that names `p2pctl init`", first.MustStatus().Alarms)
	}
	invitation, err := first.InitFarm(t.Context(), 0)
	if err != nil {
		t.Fatal(err)
	}
	if invitation.Join != first.GossipAddress() || invitation.Token == "" || invitation.Uses != 10 || time.Until(invitation.Expires) > time.Hour {
		t.Errorf("InitFarm() = %+v; want the node's address and a token for ten nodes and an hour", invitation)
	}
	other := add("", invitation.Join)
	if _, err := other.InitFarm(t.Context(), 0); !errors.Is(err, node.ErrFarmExists) {
		t.Errorf("InitFarm() where a host in join has a farm = %v; want %v", err, node.ErrFarmExists)
	}
	other.Stop()
	f.Nodes = f.Nodes[:1]
	add(invitation.Token, invitation.Join)
	f.Settle()
	f.SettleCatalog(f.Nodes...)
	hostedAt(t, f.Nodes[1], "founded/app").small(5400, "1")
	if _, err := first.InitFarm(t.Context(), 0); !errors.Is(err, node.ErrFarmExists) {
		t.Errorf("InitFarm() on a member of a farm of two = %v; want %v", err, node.ErrFarmExists)
	}
}

func TestANodeLeavesItsFarmOfOneWhenItGetsATokenUnlessItHostsContent(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	token := newToken(t, f, 2)
	for _, hosts := range []bool{true, false} {
		other := testfarm.Start(t, testfarm.Options{Nodes: 1, Change: func(_ int, c *node.Config) {
			testfarm.Hosting(0, c)
			c.Trust.Mode = trust.Auto
		}})
		n := other.Nodes[0]
		other.SettleCatalog(n)
		if hosts {
			hostedAt(t, n, "mine/app").small(5500, "1")
		}
		n.Stop()
		n.Config.Trust.Token = token
		n.StartWithSeeds(f.Nodes[0].GossipAddress())
		if hosts {
			other.Eventually("an alarm about the other farm", func() bool { return hasAlarm(n, "p2pctl leave") })
			other.SettleCatalog(n)
			if got := hostedAt(t, n, "mine/app").resolved("1"); got == "" {
				t.Error("the hosted tag is gone; want the node to stay in its own farm")
			}
			if err := n.LeaveFarm(false); !errors.Is(err, node.ErrOnlyCopy) {
				t.Errorf("LeaveFarm() of the last node with hosted content = %v; want %v", err, node.ErrOnlyCopy)
			}
			if err := n.LeaveFarm(true); err != nil {
				t.Fatal(err)
			}
		}
		other.Eventually("the node to be a member of the other farm", func() bool {
			s, err := n.Catalog()
			joined, err2 := f.Nodes[0].Catalog()
			return err == nil && err2 == nil && s.ID == joined.ID && s.Leader != ""
		})
	}
}

func TestAFarmGoesOnWithoutANodeThatLeft(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	f.SettleCatalog(f.Nodes...)
	n := f.Nodes[2]
	n.Config.Trust.Token = ""
	if err := n.LeaveFarm(false); err != nil {
		t.Fatal(err)
	}
	if !hasAlarm(n, "no join token") {
		t.Errorf("alarms of a node that has left = %q; want one about the token", n.MustStatus().Alarms)
	}
	f.Nodes = f.Nodes[:2]
	f.Settle()
	f.SettleCatalog(f.Nodes...)
}

func TestTheFirstNodeInJoinFoundsAFarmWithoutTrust(t *testing.T) {
	t.Parallel()
	f := testfarm.Start(t, testfarm.Options{Nodes: 3, Change: testfarm.Hosting})
	f.SettleCatalog(f.Nodes...)
	var stops []func() error
	var addresses []string
	for _, n := range f.Nodes {
		stops = append(stops, func() error { n.Stop(); return nil })
		addresses = append(addresses, n.Config.Gossip.Listen)
	}
	atOnce(t, stops...)
	for _, n := range f.Nodes { // all hosts are new, with the same configuration
		if err := os.RemoveAll(n.Config.DataDir); err != nil {
			t.Fatal(err)
		}
		n.StartWithSeeds(addresses...)
	}
	f.Settle()
	f.SettleCatalog(f.Nodes...)
}

func TestAFarmFoundedOfflineStartsWithItsTokenValid(t *testing.T) {
	t.Parallel()
	f := testfarm.Start(t, testfarm.Options{})
	var invitation node.Invitation
	first := f.Add(func(c *node.Config) {
		testfarm.Hosting(0, c)
		c.Trust.Mode, c.Gossip.Seeds = trust.Auto, []string{"127.0.0.1:1"}
		var err error
		if invitation, err = node.InitOffline(t.Context(), *c, 0, slog.New(slog.DiscardHandler)); err != nil {
			t.Fatal(err)
		}
	})
	f.Add(func(c *node.Config) {
		testfarm.Hosting(1, c)
		c.Trust.Mode, c.Trust.Token, c.Gossip.Seeds = trust.Auto, invitation.Token, []string{first.GossipAddress()}
	})
	f.Settle()
	f.SettleCatalog(f.Nodes...)
}
