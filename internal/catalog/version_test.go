package catalog

import (
	"testing"
	"time"
)

// startWithAgent starts three voters and an agent, and returns the agent when it is idle.
func (n *fakeNetwork) startWithAgent() *fakeNode {
	for _, f := range n.addServers(3) {
		f.start()
	}
	n.waitForVoters(40*time.Second, 3)
	if err := n.running("a").push("r", "t", "first"); err != nil { // the first write changes the version
		n.t.Fatal(err)
	}

	agent := n.addAgent("z")
	agent.start()
	time.Sleep(20 * time.Second)
	return agent
}

func TestAgentTracksLeaderAndQuorumWithoutPolling(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		agent := n.startWithAgent()
		leader := n.leaderStatus().Leader
		before := agent.outgoingCalls.Load()

		if err := n.running(leader).push("r", "t", "w"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		calls := agent.outgoingCalls.Load() - before
		if s := agent.catalog.Status(); calls > 0 || s.Leader != leader {
			t.Errorf("idle agent made %d calls in 1m and reports leader %q; want 0 calls and leader %s",
				calls, s.Leader, leader)
		}

		n.running(leader).crash()
		n.waitFor(30*time.Second, "the agent to discover the new leader", func() bool {
			s := agent.catalog.Status()
			return s.Leader != "" && s.Leader != leader
		})

		leader = agent.catalog.Status().Leader
		for _, id := range n.ids() {
			if id != leader && id != agent.id && n.running(id) != nil {
				n.running(id).crash()
			}
		}
		n.waitFor(30*time.Second, "the agent to detect the outage", func() bool {
			return agent.catalog.Status().State == NoQuorum
		})
	})
}

func TestAgentPollsIfLeaderAnnouncesNoCatalogVersion(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		agent := n.startWithAgent()
		n.running(n.leaderStatus().Leader).catalogVersion.Store(0)

		before := agent.outgoingCalls.Load()
		time.Sleep(20 * time.Second)
		if calls := agent.outgoingCalls.Load() - before; calls < 4 {
			t.Errorf("agent made %d calls in 20s; want at least 4", calls)
		}
	})
}

func TestLeaderAnnouncesNewPlanWhenImageIsPinned(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		agent := n.startWithAgent()
		old, err := agent.catalog.Plan(t.Context(), nil)
		if err != nil || !agent.catalog.AnnouncesPlan(old.Hash) {
			t.Fatalf("fetching the initial plan: error = %v; want a plan whose hash the leader announces", err)
		}

		pin := PutPin{Name: "docker.io/library/app:1", Digest: digestOf("x")}
		if _, err := n.running(n.leaderStatus().Leader).catalog.Apply(t.Context(), "", pin); err != nil {
			t.Fatal(err)
		}
		n.waitFor(2*time.Second, "the leader to stop announcing the old plan", func() bool {
			return !agent.catalog.AnnouncesPlan(old.Hash)
		})

		if now, err := agent.catalog.Plan(t.Context(), old.Hash); err != nil || !agent.catalog.AnnouncesPlan(now.Hash) {
			t.Errorf("fetching the plan after pinning: error = %v; want a plan that the leader announces", err)
		}
	})
}
