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

// An agentThief is an attacker with the identity and the address of an agent.
type agentThief struct {
	*attacker.Attacker
	Farm    *Farm
	Honest  []*Node // the servers
	stolen  *Node
	targets []*attacker.Target
	Forged  attacker.Forgery
}

// StealMember starts a farm with three servers and a compromised agent. The attacker answers calls to the agent with
// forged responses. The real node keeps running so that it remains in gossip and in the ring.
func StealMember(t *testing.T) *agentThief {
	t.Helper()
	f := Start(t, Options{Servers: 3, Agents: 1})
	stolen := f.Nodes[3]
	thief := &agentThief{Attacker: stolen.Steal(), Farm: f, Honest: f.Nodes[:3], stolen: stolen}
	forged := PutImage(t, f, 5600, "mallory/forged", "latest", 5000)
	thief.Forged = attacker.Forgery{
		Digest: forged.Digest.String(), MediaType: forged.MediaType, Raw: forged.Raw, Catalog: thief.catalog(t),
	}
	l := f.Listen(stolen.Host, ":0")
	var lies sync.WaitGroup
	lies.Go(func() { thief.Lie(l, thief.Forged) })
	t.Cleanup(func() { _ = l.Close(); lies.Wait() })
	stolen.Config.PeerAdvertise = l.Addr().String()
	stolen.Restart()
	f.Settle()
	for _, n := range thief.Honest {
		thief.targets = append(thief.targets, n.Attacked(thief.Attacker))
	}
	return thief
}

func (a *agentThief) catalog(t *testing.T) string {
	t.Helper()
	s, err := a.Honest[0].Catalog()
	if err != nil {
		t.Fatal(err)
	}
	return s.ID
}

// ClaimToBeServer kills the compromised agent and gossips in its place, claiming to be a server. It returns once all
// other nodes list it as a server.
func (a *agentThief) ClaimToBeServer(t *testing.T) {
	t.Helper()
	f, stolen := a.Farm, a.stolen
	secret := f.ServerToken.Secret() // used only for the gossip key, which agents also have
	cfg := stolen.Config.Gossip
	cfg.ID, cfg.BootID, cfg.Server, cfg.Egress = stolen.ID(), "attacker", true, true
	cfg.Key, cfg.Network = secret.GossipKey(), stolen.Host
	cfg.Advertise, cfg.PeerAddr = stolen.GossipAddress(), stolen.Config.PeerAdvertise
	f.Kill(stolen)
	f.Remove(stolen)

	lies, err := gossip.New(cfg, f.log)
	f.check(err)
	var running sync.WaitGroup
	running.Go(func() { _ = lies.Run(t.Context()) })
	t.Cleanup(running.Wait)
	<-lies.Joined()
	f.check(lies.UpdateSelf(func(m *member.Member) { m.State = member.Active }))

	isBelieved := func(m member.Member) bool { return m.ID == cfg.ID && m.Server && m.State == member.Active }
	for _, n := range f.Nodes {
		f.Eventually("the false server at "+n.Name(), func() bool {
			list, err := n.Admin().Members(t.Context(), time.Second)
			return err == nil && slices.ContainsFunc(list.Members, isBelieved)
		})
	}
}
