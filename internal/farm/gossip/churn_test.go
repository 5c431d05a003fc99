package gossip_test

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func allHaveRing(nodes []*node, want ...string) bool {
	return !slices.ContainsFunc(nodes, func(nd *node) bool { return !slices.Equal(ringOf(nd), want) })
}

func TestJoinReusesAddressOfDeadNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 3)

		nodes[0].kill()
		cfg := net.config(0, net.address(0), net.address(1))
		cfg.ID = "new"
		nodes[0] = net.start(t, 0, cfg)

		isActive := func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool {
				m, _ := nd.Member("new")
				return m.State != member.Active
			})
		}
		eventually(t, 3*time.Second, "all members report the new node as active", isActive)
		always(t, time.Minute, "the new node remains active", isActive)
		if !allSeeAlive(nodes, 3) {
			t.Errorf("Members() = %+v; want 3 live members, excluding the dead node", nodes[1].Members())
		}
	})
}

// Remove ignores a live member. A dead member is removed from every ring, and later from every member table.
func TestMemberRemovalPropagatesToAllNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 12)
		rest := nodes[:11]

		nodes[3].Remove("node-011")
		if got := ringOf(nodes[3]); len(got) != 12 {
			t.Fatalf("ring after Remove of a live member = %v; want all 12 members", got)
		}

		nodes[11].kill()
		eventually(t, 2*time.Minute, "all survivors detect the failure", func() bool { return allSeeAlive(rest, 11) })

		nodes[3].Remove("node-011")
		want := ringOf(nodes[0])[:11]
		eventually(t, 5*time.Second, "no ring contains node-011", func() bool { return allHaveRing(rest, want...) })
		always(t, 11*time.Minute, "no ring contains node-011", func() bool { return allHaveRing(rest, want...) })
		for _, nd := range rest {
			if got := len(nd.Members()); got != 11 {
				t.Errorf("%s has %d members; want 11", nd.Self().ID, got)
			}
		}
	})
}

func TestJoinUsesSavedAddressesIfSeedsAreDown(t *testing.T) {
	file := filepath.Join(t.TempDir(), "peers")
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 4)
		cfg := net.config(4, net.address(0))
		cfg.AddressFile = file
		last := net.start(t, 4, cfg)
		time.Sleep(time.Minute)

		net.detach(last.address) // The isolated node marks its peers as gone one by one.
		nodes[0].kill()
		time.Sleep(20 * time.Minute)
		last.stop()
		if got := gossip.ReadAddresses(file); len(got) != 4 {
			t.Errorf("ReadAddresses() = %v; want 4 addresses", got)
		}

		cfg.BootID = "boot-2"
		back := net.start(t, 4, cfg)
		eventually(t, 2*time.Second, "the restarted node rejoins", func() bool { return aliveCount(back.Gossip) == 4 })
		<-back.Joined()
	})
}

func TestJoinFromNewAddressAfterCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 4)

		nodes[3].kill()
		cfg := net.config(9, net.address(0))
		cfg.ID = "node-003"
		cfg.BootID = "boot-2"
		nodes[3] = net.start(t, 9, cfg)

		// The other members accept the new address only after they declare the old address dead and receive the
		// node's next announcement.
		eventually(t, 2*time.Minute, "all members have the restarted node's new address", func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool {
				m, _ := nd.Member("node-003")
				return !m.Alive() || m.GossipAddr != net.address(9)
			})
		})
		always(t, 5*time.Minute, "no member reports an ID conflict", func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool { return nd.Conflict() != "" })
		})
	})
}

func TestDuplicateNodeIDIsReportedAsConflict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 3)

		cfg := net.config(9, net.address(0))
		cfg.ID = "node-002"
		cfg.BootID = "boot-2"
		clone := net.start(t, 9, cfg)
		eventually(t, 5*time.Minute, "Conflict() reports both addresses", func() bool {
			conflict := nodes[0].Conflict()
			return strings.Contains(conflict, net.address(2)) && strings.Contains(conflict, net.address(9))
		})

		clone.kill()
		eventually(t, 5*time.Minute, "the ID conflict is cleared", func() bool { return nodes[0].Conflict() == "" })
	})
}

// An overloaded host may miss probes temporarily, so an unresponsive member is marked as gone only after 30 to 60
// seconds.
func TestFailureDetectionTakes30To60Seconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startFarm(t, newNetwork(t), 5)
		rest := nodes[:4]

		nodes[4].kill()
		always(t, 30*time.Second, "node-004 is still considered alive", func() bool { return allSeeAlive(rest, 5) })
		eventually(t, 30*time.Second, "all survivors detect the failure", func() bool { return allSeeAlive(rest, 4) })
	})
}

// Failures must be detected within three minutes even if most nodes crash. This case is slow because a few survivors
// must probe every failed node, and each timeout delays their next probe.
func TestFailureDetectionWhenMostNodesCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startFarm(t, newNetwork(t), 10)
		for _, nd := range nodes[2:] {
			nd.kill()
		}
		eventually(t, 3*time.Minute, "both survivors detect all failures", func() bool {
			return allSeeAlive(nodes[:2], 2)
		})
	})
}
