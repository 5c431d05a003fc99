package gossip_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/testsize"
)

func aliveCount(g *gossip.Gossip) int {
	count := 0
	for _, m := range g.Members() {
		if m.Alive() {
			count++
		}
	}
	return count
}

func ringOf(nd *node) []string { return ids(nd.RingMembers()) }

// startFarm starts n nodes and waits until every node's ring contains all of them.
func startFarm(t *testing.T, net *network, n int) []*node {
	t.Helper()
	nodes := make([]*node, n)
	for i := range nodes {
		nodes[i] = net.start(t, i, net.config(i, net.address(0), net.address(1)))
	}

	// A node that misses a broadcast catches up during its next full state exchange.
	timeout := 3 * net.config(0).Timings.ExchangeInterval
	eventually(t, timeout, fmt.Sprintf("all %d nodes discover each other", n), func() bool {
		return !slices.ContainsFunc(nodes, func(nd *node) bool { return len(nd.RingMembers()) != n })
	})
	return nodes
}

func TestJoinWithAnyStartupOrder(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 2, 0}} {
		synctest.Test(t, func(t *testing.T) {
			net := newNetwork(t)
			var nodes []*node
			for _, i := range order {
				nodes = append(nodes, net.start(t, i, net.config(i, net.address(0), net.address(1), net.address(2))))
				time.Sleep(time.Second)
			}

			for _, nd := range nodes {
				eventually(t, 20*time.Second, "the ring contains all 3 nodes", func() bool {
					return slices.Equal(ringOf(nd), []string{"node-000", "node-001", "node-002"})
				})
				<-nd.Joined()
			}

			m, _ := nodes[0].Member("node-001")
			if m.PeerAddr != "10.0.0.2:5947" || m.GossipAddr != "10.0.0.2:5946" || m.Zone != "zone-1" || !m.Egress {
				t.Errorf("Member(node-001) = %+v; want its configured addresses, zone and egress flag", m)
			}
		})
	}
}

// A node runs on its own while its seeds are down, and retries them until one responds (P3).
func TestJoinRetriesUnreachableSeeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		lone := net.start(t, 5, net.config(5, net.address(0)))
		time.Sleep(10 * time.Minute)

		if got := ringOf(lone); !slices.Equal(got, []string{"node-005"}) {
			t.Fatalf("RingMembers() while all seeds are down = %v; want [node-005]", got)
		}
		select {
		case <-lone.Joined():
			t.Fatal("Joined() is closed while all seeds are down; want it to block")
		default:
		}

		net.start(t, 0, net.config(0))
		eventually(t, time.Minute, "the node discovers the seed", func() bool { return aliveCount(lone.Gossip) == 2 })
		<-lone.Joined()
	})
}

func TestJoinWithSelfAsOnlySeed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nd := net.start(t, 0, net.config(0, net.address(0)))
		<-nd.Joined()
		if got := ringOf(nd); len(got) != 1 {
			t.Errorf("RingMembers() = %v; want [node-000]", got)
		}
	})
}

func TestRingExcludesJoiningNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 3)

		fresh := net.startJoining(t, 3, net.config(3, net.address(0)))
		eventually(t, 10*time.Second, "node-002 discovers the joining node", func() bool {
			return aliveCount(nodes[2].Gossip) == 4
		})
		for _, nd := range append(nodes, fresh) {
			if got := ringOf(nd); len(got) != 3 {
				t.Errorf("RingMembers() = %v; want only the 3 active members", got)
			}
		}

		fresh.activate(t)
		eventually(t, 10*time.Second, "the activated node is added to the ring", func() bool {
			return len(nodes[1].RingMembers()) == 4
		})
	})
}

func TestRingKeepsCrashedNodeTemporarily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 5)

		nodes[4].kill()
		eventually(t, time.Minute, "the crash is detected", func() bool { return aliveCount(nodes[2].Gossip) == 4 })
		if m, _ := nodes[2].Member("node-004"); m.State != member.Gone {
			t.Errorf("state of the crashed node = %q; want gone", m.State)
		}

		always(t, 8*time.Minute, "the ring has 5 members", func() bool { return len(nodes[2].RingMembers()) == 5 })
		eventually(t, 4*time.Minute, "all survivors remove the crashed node after the hold-down period", func() bool {
			return !slices.ContainsFunc(nodes[:4], func(nd *node) bool {
				return len(nd.RingMembers()) != 4 || len(nd.Members()) != 4
			})
		})
	})
}

// A node that shuts down gracefully is marked as gone immediately, but remains in the ring.
func TestRingKeepsStoppedNodeTemporarily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 5)
		time.Sleep(time.Minute) // Wait for the startup broadcasts to finish.

		nodes[4].stop()
		eventually(t, 2*time.Second, "all other members mark the stopped node as gone", func() bool {
			return !slices.ContainsFunc(nodes[:4], func(nd *node) bool { return aliveCount(nd.Gossip) != 4 })
		})
		if got := ringOf(nodes[0]); len(got) != 5 {
			t.Errorf("ring just after a node stopped = %v; want all 5 members", got)
		}
	})
}

func TestRingDropsLeavingNodeImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 5)

		if err := nodes[4].Leave(t.Context()); err != nil {
			t.Fatal(err)
		}
		eventually(t, 2*time.Second, "every ring has 4 members", func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool { return len(nd.RingMembers()) != 4 })
		})

		nodes[4].stop()
		eventually(t, 2*time.Second, "node-004 is in state Left", func() bool {
			m, _ := nodes[0].Member("node-004")
			return m.State == member.Left
		})

		cfg := net.config(4, net.address(0))
		cfg.BootID = "boot-2"
		net.start(t, 4, cfg)
		eventually(t, 10*time.Second, "the restarted node rejoins the ring", func() bool {
			return len(nodes[3].RingMembers()) == 5
		})
	})
}

func TestRingUnchangedByRestart(t *testing.T) {
	for _, tc := range []struct {
		name     string
		shutdown func(*node)
		downtime time.Duration
	}{
		{"crash", (*node).kill, 0},
		{"graceful shutdown", (*node).stop, 0},
		{"crash with long downtime", (*node).kill, 5 * time.Minute},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				nodes := startFarm(t, net, 5)
				hasFullRing := func(nd *node) func() bool { return func() bool { return len(nd.RingMembers()) == 5 } }

				tc.shutdown(nodes[4])
				if tc.downtime > 0 {
					always(t, tc.downtime, "the ring has 5 members while the node is down", hasFullRing(nodes[0]))
				}

				cfg := net.config(4, net.address(0))
				cfg.BootID = "boot-2"
				cfg.Egress = false
				restarted := net.startJoining(t, 4, cfg)
				always(t, 30*time.Second, "the ring has 5 members while the node rejoins", hasFullRing(nodes[0]))

				for _, nd := range append(nodes[:4], restarted) {
					eventually(t, 10*time.Second, "the ring has 5 members after the restart", hasFullRing(nd))
					m, _ := nd.Member("node-004")
					if m.State != member.Joining || m.BootID != "boot-2" {
						t.Errorf("Member(node-004) = %+v; want state Joining and boot ID boot-2", m)
					}
					if i := slices.Index(ringOf(nd), "node-004"); !nd.RingMembers()[i].Egress {
						t.Errorf("ring entry of the rejoining node has Egress = false; want its previous value, true")
					}
				}

				restarted.activate(t)
				always(t, time.Minute, "the ring has 5 members after the node becomes active", hasFullRing(nodes[0]))
			})
		})
	}
}

// A crashed member stays in the ring for several minutes. A node that joins during that time must include it too, so
// that all nodes compute the same ring.
func TestRingOnNewNodeIncludesRecentlyCrashedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 5)
		nodes[4].kill()
		time.Sleep(3 * time.Minute) // Wait until memberlist has forgotten the crashed node.

		fresh := net.start(t, 9, net.config(9, net.address(0)))
		want := []string{"node-000", "node-001", "node-002", "node-003", "node-004", "node-009"}
		for _, nd := range append(nodes[:4], fresh) {
			eventually(t, 10*time.Second, "the ring includes both the crashed node and the new node", func() bool {
				return slices.Equal(ringOf(nd), want)
			})
		}

		eventually(t, 8*time.Minute, "the new node removes the crashed node from its ring", func() bool {
			return len(fresh.RingMembers()) == 5
		})
		eventually(t, 5*time.Second, "node-002 removes the crashed node from its ring", func() bool {
			return len(nodes[2].RingMembers()) == 5
		})
	})
}

func TestMembershipRecoversAfterPartition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 6)

		left := func(address string) bool { return address <= net.address(2) }
		net.setPartition(func(from, to string) bool { return left(from) != left(to) })
		eventually(t, 2*time.Minute, "each side of the partition sees only 3 live members", func() bool {
			return aliveCount(nodes[0].Gossip) == 3 && aliveCount(nodes[5].Gossip) == 3
		})
		time.Sleep(2 * time.Minute)

		net.setPartition(nil)
		for _, nd := range nodes {
			eventually(t, 2*time.Minute, "all 6 members are alive", func() bool { return aliveCount(nd.Gossip) == 6 })
			if len(nd.RingMembers()) != 6 {
				t.Errorf("RingMembers() = %v; want all 6 members", ringOf(nd))
			}
		}
	})
}

func TestMergeDiscoversMembersListedInSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		one := net.start(t, 0, net.config(0))
		two := net.start(t, 1, net.config(1))
		time.Sleep(time.Minute)
		if aliveCount(one.Gossip) != 1 {
			t.Fatal("nodes without seeds discovered each other before Merge")
		}

		if err := one.Merge(two.Snapshot()); err != nil {
			t.Fatal(err)
		}
		eventually(t, 5*time.Second, "both nodes discover each other", func() bool {
			return aliveCount(one.Gossip) == 2 && aliveCount(two.Gossip) == 2
		})

		if err := one.Merge([]byte("garbage")); err == nil {
			t.Error("Merge(garbage) = nil; want an error")
		}
	})
}

func TestChangeNotificationCoalescesRapidUpdates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nd := net.start(t, 0, net.config(0))
		synctest.Wait()
		time.Sleep(5 * time.Second)
		<-nd.Changed()

		for range 10 {
			if err := nd.UpdateSelf(func(m *member.Member) { m.Egress = !m.Egress }); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
		}

		start := time.Now()
		<-nd.Changed()
		if took := time.Since(start); took > 200*time.Millisecond {
			t.Errorf("Changed() fired %v after the last update; want at most 200ms", took)
		}

		select {
		case <-nd.Changed():
			t.Error("Changed() fired twice for one burst of updates; want once")
		case <-time.After(time.Minute):
		}
	})
}

func TestChangeNotificationFiresDuringContinuousUpdates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nd := net.start(t, 0, net.config(0))
		time.Sleep(5 * time.Second)
		<-nd.Changed()

		notifications := 0
		for range 200 {
			if err := nd.UpdateSelf(func(m *member.Member) { m.Egress = !m.Egress }); err != nil {
				t.Fatal(err)
			}
			time.Sleep(50 * time.Millisecond)
			select {
			case <-nd.Changed():
				notifications++
			default:
			}
		}

		if notifications < 4 || notifications > 6 {
			t.Errorf("Changed() fired %d times during 10s of updates; want 4 to 6 (about every 2s)", notifications)
		}
	})
}

func TestRingMismatchReportedIfPersistent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 3)

		for i, nd := range nodes {
			nd.SetRingHash(map[bool]uint64{true: 7, false: 8}[i < 2])
		}
		always(t, net.config(0).Timings.DisagreeAfter, "Disagreements() is empty before DisagreeAfter", func() bool {
			return len(nodes[0].Disagreements()) == 0 && len(nodes[2].Disagreements()) == 0
		})
		eventually(t, 10*time.Minute, "Disagreements() reports node-002", func() bool {
			return slices.Equal(nodes[0].Disagreements(), []string{"node-002"})
		})
		if got := nodes[0].OtherRings(); !slices.Equal(got, []string{"node-002"}) {
			t.Errorf("members with a different ring hash = %v; want [node-002]", got)
		}

		nodes[2].SetRingHash(7)
		eventually(t, 10*time.Minute, "Disagreements() is empty on both nodes", func() bool {
			return len(nodes[0].Disagreements()) == 0 && len(nodes[2].Disagreements()) == 0
		})
	})
}

func TestRingMismatchTimerResetsOnRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 2)
		nodes[0].SetRingHash(7)

		for boot := range 4 {
			nodes[1].stop()
			cfg := net.config(1, net.address(0))
			cfg.BootID = fmt.Sprint("again-", boot)
			nodes[1] = net.start(t, 1, cfg)
			nodes[1].SetRingHash(8)

			always(t, 40*time.Second, "Disagreements() is empty", func() bool {
				nodes[0].ObserveRingHash(cfg.ID, 8)
				return len(nodes[0].Disagreements()) == 0
			})
		}
	})
}

func TestRingConvergesWithManyNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		start := time.Now()
		nodes := startFarm(t, net, testsize.Pick(20, 50))
		t.Logf("%d nodes converged in %v", len(nodes), time.Since(start))

		var hash uint64
		for i, nd := range nodes {
			var members []member.Member
			for _, m := range nd.RingMembers() {
				members = append(members, member.Member{ID: m.ID, Zone: m.Zone, Egress: m.Egress})
			}
			v := ring.NewBuilder(1024).Update(members)
			if i > 0 && v.Hash() != hash {
				t.Errorf("ring hash of node %d = %x; want %x, as on the previous node", i, v.Hash(), hash)
			}
			hash = v.Hash()
		}
	})
}
