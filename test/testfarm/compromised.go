package testfarm

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/test/attacker"
)

// A compromisedAgent is an attacker that has taken over an agent's identity and address.
type compromisedAgent struct {
	*attacker.Attacker
	Farm    *Farm
	Honest  []*Node // the servers
	victim  *Node
	targets []*attacker.Target
	Forged  attacker.Forgery
}

// CompromiseAgent starts a farm with three servers and one agent. An attacker receives the agent's peer RPCs and
// returns forged responses. The agent keeps running so that it remains a member of the ring.
func CompromiseAgent(t *testing.T) *compromisedAgent {
	t.Helper()
	f := Start(t, Options{Servers: 3, Agents: 1})
	victim := f.Nodes[3]
	agent := &compromisedAgent{Attacker: victim.Steal(), Farm: f, Honest: f.Nodes[:3], victim: victim}

	forged := PutImage(t, f, 5600, "mallory/forged", "latest", 5000)
	agent.Forged = attacker.Forgery{
		Digest:    forged.Digest.String(),
		MediaType: forged.MediaType,
		Raw:       forged.Raw,
		Catalog:   agent.catalog(t),
	}

	l := f.Listen(victim.Host, ":0")
	var rogue sync.WaitGroup
	rogue.Go(func() { agent.ServeForged(l, agent.Forged) })
	t.Cleanup(func() { _ = l.Close(); rogue.Wait() })

	victim.Config.PeerAdvertise = l.Addr().String()
	victim.Restart()
	f.Settle()
	for _, n := range agent.Honest {
		agent.targets = append(agent.targets, n.DialAs(agent.Attacker))
	}

	return agent
}

func (a *compromisedAgent) catalog(t *testing.T) string {
	t.Helper()
	s, err := a.Honest[0].Catalog()
	if err != nil {
		t.Fatal(err)
	}
	return s.ID
}

// ClaimToBeServer kills the compromised agent and gossips in its place, claiming to be a server. It returns once all
// other nodes list it as a server.
func (a *compromisedAgent) ClaimToBeServer(t *testing.T) {
	t.Helper()
	f, victim := a.Farm, a.victim
	secret := f.ServerToken.Secret() // used only for the gossip key, which agents also have
	cfg := victim.Config.Gossip
	cfg.ID = victim.ID()
	cfg.BootID = "attacker"
	cfg.Server = true
	cfg.Egress = true
	cfg.Key = secret.GossipKey()
	cfg.Network = victim.Host
	cfg.Advertise = victim.GossipAddress()
	cfg.PeerAddr = victim.Config.PeerAdvertise
	f.Kill(victim)
	f.Remove(victim)

	rogue, err := gossip.New(cfg, f.log)
	f.check(err)
	var running sync.WaitGroup
	running.Go(func() { _ = rogue.Run(t.Context()) })
	t.Cleanup(running.Wait)

	<-rogue.Joined()
	f.check(rogue.UpdateSelf(func(m *member.Member) { m.State = member.Active }))

	isListedAsServer := func(m member.Member) bool { return m.ID == cfg.ID && m.Server && m.State == member.Active }
	for _, n := range f.Nodes {
		f.Eventually(n.Name()+" to list the attacker as a server", func() bool {
			list, err := n.Admin().Members(t.Context(), time.Second)
			return err == nil && slices.ContainsFunc(list.Members, isListedAsServer)
		})
	}
}
