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

func TestANewNodeAtTheAddressOfADeadOneIsAcceptedAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := farm(t, net, 3)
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
		eventually(t, 3*time.Second, "all know the new node", isActive)
		always(t, time.Minute, "the new node stays", isActive)
		if !allKnow(nodes, 3) {
			t.Errorf("Members() = %+v; want the dead node gone", nodes[1].Members())
		}
	})
}

func TestARemovedMemberLeavesEveryRingAndThenEveryTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := farm(t, net, 12)
		rest := nodes[:11]
		nodes[3].Remove("node-011")
		if got := ringOf(nodes[3]); len(got) != 12 {
			t.Fatalf("ring after Remove of a live member = %v; want all", got)
		}
		nodes[11].kill()
		eventually(t, 2*time.Minute, "all miss it", func() bool { return allKnow(rest, 11) })
		nodes[3].Remove("node-011")
		want := ringOf(nodes[0])[:11]
		eventually(t, 5*time.Second, "it is in no ring", func() bool { return allHaveRing(rest, want...) })
		always(t, 11*time.Minute, "it stays out", func() bool { return allHaveRing(rest, want...) })
		for _, nd := range rest {
			if got := len(nd.Members()); got != 11 {
				t.Errorf("%s has %d members; want 11", nd.Self().ID, got)
			}
		}
	})
}

func TestANodeWhoseSeedsAreGoneFindsTheMembersThatItKnew(t *testing.T) {
	file := filepath.Join(t.TempDir(), "peers")
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := farm(t, net, 4)
		cfg := net.config(4, net.address(0))
		cfg.AddressFile = file
		last := net.start(t, 4, cfg)
		time.Sleep(time.Minute)
		net.pull(last.address) // it loses its members one by one
		nodes[0].kill()
		time.Sleep(20 * time.Minute)
		last.stop()
		if got := gossip.ReadAddresses(file); len(got) != 4 {
			t.Errorf("ReadAddresses() = %v; want four", got)
		}
		cfg.BootID = "boot-2"
		back := net.start(t, 4, cfg)
		eventually(t, 2*time.Second, "it has found the farm", func() bool { return aliveCount(back.Gossip) == 4 })
		<-back.Joined()
	})
}

func TestANodeThatCrashesAndReturnsAtANewAddressIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := farm(t, net, 4)
		nodes[3].kill()
		cfg := net.config(9, net.address(0))
		cfg.ID = "node-003"
		cfg.BootID = "boot-2"
		nodes[3] = net.start(t, 9, cfg)
		// The members must first give up the old address, and then hear the node's next announcement.
		eventually(t, 2*time.Minute, "all have the new address", func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool {
				m, _ := nd.Member("node-003")
				return !m.Alive() || m.GossipAddr != net.address(9)
			})
		})
		always(t, 5*time.Minute, "there is no alarm", func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool { return nd.Conflict() != "" })
		})
	})
}

func TestTwoNodesWithOneIDRaiseAnAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := farm(t, net, 3)
		cfg := net.config(9, net.address(0))
		cfg.ID = "node-002"
		cfg.BootID = "boot-2"
		clone := net.start(t, 9, cfg)
		eventually(t, 5*time.Minute, "a member names both addresses", func() bool {
			alarm := nodes[0].Conflict()
			return strings.Contains(alarm, net.address(2)) && strings.Contains(alarm, net.address(9))
		})
		clone.kill()
		eventually(t, 5*time.Minute, "the alarm ends", func() bool { return nodes[0].Conflict() == "" })
	})
}

// A host that is short of CPU may answer no probe for a while.
func TestASilentMemberIsGoneAfterHalfAMinuteToAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := farm(t, newNetwork(t), 5)
		rest := nodes[:4]
		nodes[4].kill()
		always(t, 30*time.Second, "it stays a member", func() bool { return allKnow(rest, 5) })
		eventually(t, 30*time.Second, "all miss it", func() bool { return allKnow(rest, 4) })
	})
}

// Few survivors must probe all the others, and their unanswered probes slow them down.
func TestMostOfAFarmIsGoneWithinThreeMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := farm(t, newNetwork(t), 10)
		for _, nd := range nodes[2:] {
			nd.kill()
		}
		eventually(t, 3*time.Minute, "the survivors miss all others", func() bool { return allKnow(nodes[:2], 2) })
	})
}
