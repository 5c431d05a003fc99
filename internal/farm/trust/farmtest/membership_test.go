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

func TestCheckSeedsValidatesTokenAndAddress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0].GossipAddress(), f.Nodes[1].GossipAddress()
		revoked := f.ServerToken.Secret().NewAgentToken(time.Time{})
		_, err := f.Nodes[0].Admin().RevokeToken(t.Context(), revoked.ID())
		testfarm.NoError(t, err)

		for _, c := range []struct {
			token     token.Token
			seeds     []string
			rejection string
		}{
			{f.AgentToken, []string{server, agent}, ""},
			{token.NewSecret().NewAgentToken(time.Time{}), []string{server}, "another farm"},
			{revoked, []string{server, agent}, "was removed"},
			{f.AgentToken, []string{f.Nodes[0].Host.IP().String() + ":5947"}, "not the gossip address"},
		} {
			got, err := trust.CheckSeeds(t.Context(), f.Outside, c.token, c.seeds)
			if err != nil || got.Accepted != (c.rejection == "") ||
				!strings.Contains(fmt.Sprint(got.Rejection), c.rejection) {
				t.Errorf("CheckSeeds(%v) = %+v, %v; want rejection %q", c.seeds, got, err, c.rejection)
			}
		}
	})
}

// CheckSeeds must not report the peer port as closed just because one of several seeds advertises a wrong address.
func TestCheckSeedsToleratesOneBadPeerAddress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		liar := f.AddAgent(func(c *node.Config) { c.PeerAdvertise = f.Outside.IP().String() + ":1" })
		f.Eventually("the agent to receive a certificate", func() bool { return liar.MustStatus().Trust.Waiting == "" })

		for seeds, isClosed := range map[int]bool{1: true, 2: false} {
			got, err := trust.CheckSeeds(t.Context(), f.Outside, f.AgentToken,
				[]string{liar.GossipAddress(), f.Nodes[0].GossipAddress()}[:seeds])
			if err != nil || !got.Accepted || (got.PeerPortErr != nil) != isClosed {
				t.Errorf("CheckSeeds with %d seeds = %+v, %v; want the token accepted and peer port closed = %v",
					seeds, got, err, isClosed)
			}
		}
	})
}

// withoutToken returns a configuration option that deletes the node's token file.
func withoutToken(t *testing.T) func(*node.Config) {
	return func(c *node.Config) {
		if err := os.Remove(c.Trust.TokenFile); err != nil {
			t.Fatal(err)
		}
	}
}

func TestNodeServesManifestsWhileWaitingForToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		i := testfarm.PutImage(t, f, 5300, "library/waiting", "latest", 1<<20)

		n := f.Add(withoutToken(t))
		testfarm.WantManifest(t, n, "library/waiting", i)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, "library/waiting", "latest"))
		if !testfarm.HasAlarm(n, n.Config.Trust.TokenFile) || n.MustStatus().Trust.Waiting == "" {
			t.Errorf("alarms = %q; want an alarm that mentions the missing token file", n.MustStatus().Alarms)
		}

		n.ChangeToken(f.AgentToken)
		f.Settle()
		f.Eventually("the node's alarms to clear", func() bool { return len(n.MustStatus().Alarms) == 0 })
	})
}

// A server whose token file is missing still serves upstream images (P3) and keeps its pushed images (P5).
func TestServerWithoutTokenKeepsHostedImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		i := testfarm.PutImage(t, f, 5305, "library/waiting", "latest", 1<<20)
		pushed := testfarm.HostedAt(t, n, "team/app").PushImage("1", 5306, 5000)

		n.Stop()
		withoutToken(t)(&n.Config)
		n.Start()
		time.Sleep(time.Hour) // give any periodic cleanup a chance to run
		testfarm.WantManifest(t, n, "library/waiting", i)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, "library/waiting", "latest"))
		if !testfarm.HasAlarm(n, "its server token is missing") {
			t.Errorf("alarms = %q; want an alarm about the missing server token", n.MustStatus().Alarms)
		}

		n.ChangeToken(f.ServerToken)
		f.SettleCatalog(n)
		if err := testfarm.PullImage(t.Context(), n, "farm.internal/team/app", pushed.Digest.String()); err != nil {
			t.Errorf("PullImage(hosted image) after restoring the token = %v; want nil", err)
		}
	})
}

// Agents start and serve pulls while all servers are down. A new agent joins as soon as one server returns (P3, P13).
func TestAgentsStartDuringServerOutage(t *testing.T) {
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
		f.Eventually("the two agents to discover each other", func() bool {
			_, members := agents[0].Ring()
			return members >= 2
		})

		newcomer := f.AddAgent(func(c *node.Config) { c.Gossip.Seeds = []string{agents[0].GossipAddress()} })
		f.Eventually("the new agent to report that no server is running", func() bool {
			return testfarm.HasAlarm(newcomer, "does not know of any running server")
		})
		if err := testfarm.PullImage(t.Context(), newcomer, "library/serverless", i.Digest.String()); err != nil {
			t.Errorf("PullImage on an agent that has not joined = %v; want nil", err)
		}

		servers[2].Start() // one of three servers is not a quorum
		f.Eventually("the new agent to join the ring", func() bool {
			_, members := newcomer.Ring()
			return members >= 4
		})
	})
}

// The quick start guide creates a single-node farm. When that node joins another farm, it keeps its cached layers but
// no longer applies its old pins.
func TestStandaloneNodeJoinsFarmAfterOneRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{})
		cached := testfarm.PutImage(t, f, 5320, "library/kept", "latest", 1<<20)
		n := f.Add(func(c *node.Config) {
			c.Trust.TokenFile = ""
			c.Gossip.Seeds = nil
			c.Catalog.Expect = 0
		})
		f.SettleCatalog(n)

		pinned := testfarm.PutImage(t, f, 5321, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		if err := testfarm.PullImage(t.Context(), n, "library/kept", "latest"); err != nil {
			t.Fatal(err)
		}
		testfarm.AwaitBlobs(f, n, cached)
		moved := testfarm.PutImage(t, f, 5322, testfarm.Web, "stable", 2048)

		n.Stop()
		f.Remove(n)
		server := f.Add(nil)
		f.SettleCatalog(server)

		n.Config.Trust.Token = f.ServerToken.Text()
		n.Config.Catalog.Expect = 2
		n.Config.Gossip.Seeds = []string{server.GossipAddress()}
		n.Start()
		f.Nodes = append(f.Nodes, n)
		f.Settle()
		// The node no longer uses its old catalog, so the operator must confirm that the new farm starts empty.
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Empty: true})
		f.SettleCatalog(f.Nodes...)

		res := n.Request(t.Context(), http.MethodHead, testfarm.Web+"/manifests/stable", testfarm.AcceptAll...)
		if got := res.Header.Get("Docker-Content-Digest"); got != moved.Digest.String() {
			t.Errorf("tag resolves to %s; want %s instead of the old farm's pin %s", got, moved.Digest, pinned.Digest)
		}

		err := testfarm.PullImage(t.Context(), n, "library/kept", "latest")
		if err != nil || testfarm.UpstreamBytes(f, cached.Layers[0].Digest) != cached.Layers[0].Size {
			t.Errorf("PullImage() = %v, upstream sent %d bytes; want nil and the layer downloaded only once",
				err, testfarm.UpstreamBytes(f, cached.Layers[0].Digest))
		}
	})
}

func TestCreatedTokensEnrollServersAndAgents(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Trust.TokenFile = ""
			c.Gossip.Seeds = nil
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
			t.Errorf("after promoting the agent: servers = %d, ID = %s; want 3, %s", len(f.Servers()), agent.ID(), id)
		}
	})
}

func TestJoinRaisesAlarmForSeedInOtherFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.NewTokens()
		seed := f.Nodes[0].GossipAddress()
		stray := f.Add(func(c *node.Config) { c.Gossip.Seeds = []string{seed} })
		f.Eventually("an alarm that the seed belongs to another farm", func() bool {
			return testfarm.HasAlarm(stray, "join host "+seed+" belongs to another farm")
		})
	})
}

// Hosts cloned from a disk image on which p2pd has already run must join as distinct members.
func TestJoinWithClonedDataDirectory(t *testing.T) {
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
			t.Errorf("farm has %d servers and %d agents; want 3 of each", servers, agents)
		}
	})
}

// Adding and removing hosts must not accumulate revocations or files in the server's trust directory (P13).
func TestHostChurnDoesNotGrowTrustDirectory(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		server, gone := f.Nodes[0], f.Nodes[2]
		for range 600 {
			f.Attacker()
		}

		gone.Stop()
		f.Eventually("RemoveNode to succeed", func() bool {
			_, err := server.Admin().RemoveNode(t.Context(), gone.ID())
			return err == nil
		})

		files, err := os.ReadDir(filepath.Join(server.Config.DataDir, "trust"))
		revocations := f.Nodes[1].Metric("p2pd_revocations") + server.Metric("p2pd_revocations")
		if revocations > 0 || len(files) != 1 {
			t.Errorf("found %v revocations and trust directory files %v (error: %v); want 0 and only identity.json",
				revocations, files, err)
		}

		gone.Start()
		f.Settle()
	})
}

func TestJoinRejectsExpiredToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.AgentToken = f.ServerToken.Secret().NewAgentToken(time.Now().Add(-time.Hour))
		late := f.AddAgent(nil)
		f.Eventually("an alarm about the expired token", func() bool { return testfarm.HasAlarm(late, "expired at") })
		if _, members := f.Nodes[0].Ring(); members != 1 {
			t.Errorf("the farm has %d members; want 1", members)
		}
	})
}
