package farmtest

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestSeedsAreCheckedBeforeAHostJoins(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0].GossipAddress(), f.Nodes[1].GossipAddress()
		removed := f.ServerToken.Secret().NewAgentToken(time.Time{})
		_, err := f.Nodes[0].Admin().RevokeToken(t.Context(), removed.ID())
		testfarm.NoError(t, err)
		for _, c := range []struct {
			token   token.Token
			seeds   []string
			refusal string
		}{
			{f.AgentToken, []string{server, agent}, ""},
			{token.NewSecret().NewAgentToken(time.Time{}), []string{server}, "another farm"},
			{removed, []string{server, agent}, "was removed"},
			{f.AgentToken, []string{f.Nodes[0].Host.IP().String() + ":5947"}, "not the gossip address"},
		} {
			got, err := trust.CheckSeeds(t.Context(), f.Outside, c.token, c.seeds)
			if err != nil || got.Accepted != (c.refusal == "") ||
				!strings.Contains(fmt.Sprint(got.Rejection), c.refusal) {
				t.Errorf("CheckSeeds(%v) = %+v, %v; want the refusal %q", c.seeds, got, err, c.refusal)
			}
		}
	})
}

func TestOneLyingAgentDoesNotDecideAboutTheSeeds(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		liar := f.AddAgent(func(c *node.Config) { c.PeerAdvertise = f.Outside.IP().String() + ":1" })
		f.Eventually("an agent with a certificate", func() bool { return liar.MustStatus().Trust.Waiting == "" })
		for seeds, isClosed := range map[int]bool{1: true, 2: false} {
			got, err := trust.CheckSeeds(t.Context(), f.Outside, f.AgentToken,
				[]string{liar.GossipAddress(), f.Nodes[0].GossipAddress()}[:seeds])
			if err != nil || !got.Accepted || (got.PeerPortErr != nil) != isClosed {
				t.Errorf("CheckSeeds with %d seeds = %+v, %v; want a closed port: %v", seeds, got, err, isClosed)
			}
		}
	})
}

// withoutToken deletes the token file that the farm has written for a new node.
func withoutToken(t *testing.T) func(*node.Config) {
	return func(c *node.Config) {
		if err := os.Remove(c.Trust.TokenFile); err != nil {
			t.Fatal(err)
		}
	}
}

func TestANodeWithoutATokenServesPullsUntilItCanJoin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		i := testfarm.PutImage(t, f, 5300, "library/waiting", "latest", 1<<20)
		n := f.Add(withoutToken(t))
		testfarm.ManifestAt(t, n, "library/waiting", i)
		if !testfarm.HasAlarm(n, n.Config.Trust.TokenFile) || n.MustStatus().Trust.Waiting == "" {
			t.Errorf("alarms of a node without a token = %q; want one that names the file", n.MustStatus().Alarms)
		}
		n.ChangeToken(f.AgentToken)
		f.Settle()
		f.Eventually("a member without alarms", func() bool { return len(n.MustStatus().Alarms) == 0 })
	})
}

// P3, P5.
func TestAServerWithoutItsTokenServesPullsAndLosesNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n, i := f.Nodes[0], testfarm.PutImage(t, f, 5305, "library/waiting", "latest", 1<<20)
		pushed := testfarm.HostedAt(t, n, "team/app").PushImage("1", 5306, 5000)
		n.Stop()
		withoutToken(t)(&n.Config)
		n.Start()
		time.Sleep(time.Hour) // in case a timer cleans up
		testfarm.ManifestAt(t, n, "library/waiting", i)
		if !testfarm.HasAlarm(n, "its server token is missing") {
			t.Errorf("alarms = %q; want one about the server token", n.MustStatus().Alarms)
		}
		n.ChangeToken(f.ServerToken)
		f.SettleCatalog(n)
		if err := testfarm.PullImage(t.Context(), n, "farm.internal/team/app", pushed.Digest.String()); err != nil {
			t.Errorf("pull of the pushed image = %v", err)
		}
	})
}

// P3, P13.
func TestAgentsStartWithoutServersAndNewOnesJoinWhenOneIsBack(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		servers, agents := f.Servers(), f.Agents()
		i := testfarm.PutImage(t, f, 5310, "library/serverless", "latest", 1<<20)
		for _, n := range f.Nodes {
			n.Stop()
		}
		for _, n := range agents {
			n.Start()
		}
		f.Eventually("two agents that have found each other", func() bool {
			_, members := agents[0].Ring()
			return members >= 2
		})

		newcomer := f.AddAgent(func(c *node.Config) { c.Gossip.Seeds = []string{agents[0].GossipAddress()} })
		f.Eventually("an agent that says what it waits for", func() bool {
			return testfarm.HasAlarm(newcomer, "does not know of any running server")
		})
		if err := testfarm.PullImage(t.Context(), newcomer, "library/serverless", i.Digest.String()); err != nil {
			t.Errorf("pull on an agent that has not joined = %v", err)
		}
		servers[2].Start() // there is no quorum
		f.Eventually("the new agent in the ring", func() bool { _, members := newcomer.Ring(); return members >= 4 })
	})
}

// The quick start leaves a farm of one, with a catalog, pins and cached answers.
func TestANodeOfTheQuickStartJoinsAfterOneRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{})
		cached := testfarm.PutImage(t, f, 5320, "library/kept", "latest", 1<<20)
		n := f.Add(func(c *node.Config) { c.Trust.TokenFile, c.Gossip.Seeds, c.Catalog.Expect = "", nil, 0 })
		f.SettleCatalog(n)
		pinned := testfarm.PutImage(t, f, 5321, testfarm.Web, "stable", 2048)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		if err := testfarm.PullImage(t.Context(), n, "library/kept", "latest"); err != nil {
			t.Fatal(err)
		}
		testfarm.AwaitBlobs(f, n, cached)
		moved := testfarm.PutImage(t, f, 5322, testfarm.Web, "stable", 2048)

		n.Stop()
		f.Remove(n)
		server := f.Add(nil)
		f.SettleCatalog(server)
		n.Config.Trust.Token, n.Config.Catalog.Expect = f.ServerToken.Text(), 2
		n.Config.Gossip.Seeds = []string{server.GossipAddress()}
		n.Start()
		f.Nodes = append(f.Nodes, n)
		f.Settle()
		testfarm.RestoreCatalog(t, f,
			adminapi.Restore{Empty: true}) // the farm is new, and the node has set its pin aside
		f.SettleCatalog(f.Nodes...)
		if got := n.Request(t.Context(), http.MethodHead, testfarm.Web+"/manifests/stable",
			testfarm.AcceptAll...).Header.Get("Docker-Content-Digest"); got != moved.Digest.String() {
			t.Errorf("the tag is %s; want %s, and not the old farm's %s", got, moved.Digest, pinned.Digest)
		}
		if err := testfarm.PullImage(t.Context(), n, "library/kept", "latest"); err != nil ||
			testfarm.UpstreamBytes(f, cached.Layers[0].Digest) != cached.Layers[0].Size {
			t.Errorf("pull = %v, %d bytes crossed; want the layer from the cache",
				err, testfarm.UpstreamBytes(f, cached.Layers[0].Digest))
		}
	})
}

func TestTheTokenOfARunningFarmMakesServersAndAgents(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Trust.TokenFile, c.Gossip.Seeds = "", nil
		}})
		for server, into := range map[bool]*token.Token{true: &f.ServerToken, false: &f.AgentToken} {
			created, err := f.Nodes[0].Admin().CreateToken(t.Context(), server, 0)
			if err == nil {
				*into, err = token.Parse(created.Token)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		f.Add(nil)
		agent := f.AddAgent(nil)
		f.Settle()
		f.SettleCatalog(f.Nodes...)

		id := agent.ID()
		agent.ChangeToken(f.ServerToken)
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		if len(f.Servers()) != 3 || agent.ID() != id {
			t.Errorf("%d servers, the last with id %s; want 3, and still %s", len(f.Servers()), agent.ID(), id)
		}
	})
}

func TestANodeSaysThatItsSeedBelongsToAnotherFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.NewTokens()
		seed := f.Nodes[0].GossipAddress()
		stray := f.Add(func(c *node.Config) { c.Gossip.Seeds = []string{seed} })
		f.Eventually("an alarm", func() bool {
			return testfarm.HasAlarm(stray, "join host "+seed+" belongs to another farm")
		})
	})
}

// Machines come from one disk image, in which p2pd had run.
func TestClonesOfADataDirectoryAllJoin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		for _, original := range slices.Clone(f.Nodes) {
			original.Stop()
			clone := func(c *node.Config) {
				if err := os.RemoveAll(c.DataDir); err != nil {
					t.Fatal(err)
				}
				c.Trust.TokenFile = original.Config.Trust.TokenFile
				if err := os.CopyFS(c.DataDir, os.DirFS(original.Config.DataDir)); err != nil {
					t.Fatal(err)
				}
			}
			f.Add(clone)
			f.Add(clone)
			original.Start()
		}
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		if servers, agents := len(f.Servers()), len(f.Agents()); servers != 3 || agents != 3 {
			t.Errorf("%d servers and %d agents; want 3 and 3", servers, agents)
		}
	})
}

// P13: hosts that come and go leave nothing behind in trust.
func TestJoinsAndRemovalsCostNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		server, gone := f.Nodes[0], f.Nodes[2]
		for range 600 {
			f.Attacker()
		}
		gone.Stop()
		f.Eventually("the removal", func() bool {
			_, err := server.Admin().RemoveNode(t.Context(), gone.ID())
			return err == nil
		})
		files, err := os.ReadDir(filepath.Join(server.Config.DataDir, "trust"))
		if revocations := f.Nodes[1].Metric("p2pd_revocations") +
			server.Metric("p2pd_revocations"); revocations > 0 || len(files) != 1 {
			t.Errorf("%v revocations and the files %v, %v; want only the identity", revocations, files, err)
		}
		gone.Start()
		f.Settle()
	})
}

func TestAnExpiredTokenLetsNobodyJoin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.AgentToken = f.ServerToken.Secret().NewAgentToken(time.Now().Add(-time.Hour))
		late := f.AddAgent(nil)
		f.Eventually("an alarm", func() bool { return testfarm.HasAlarm(late, "expired at") })
		if _, members := f.Nodes[0].Ring(); members != 1 {
			t.Errorf("the farm has %d members; want 1", members)
		}
	})
}
