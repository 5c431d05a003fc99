package gossip_test

import (
	"bytes"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func key(n byte) []byte { return bytes.Repeat([]byte{n}, 32) }

// sealedFarm is a farm whose gossip is sealed with a key.
func sealedFarm(t *testing.T, net *network, n int, change func(*gossip.Config)) []*node {
	t.Helper()
	nodes := make([]*node, n)
	for i := range nodes {
		cfg := net.config(i, net.address(0), net.address(1))
		if change != nil {
			change(&cfg)
		}
		nodes[i] = net.start(t, i, cfg)
	}
	eventually(t, 10*time.Second, fmt.Sprintf("%d nodes know each other", n), func() bool {
		return allKnow(nodes, n) && !slices.ContainsFunc(nodes, func(nd *node) bool { return len(ringOf(nd)) != n })
	})
	return nodes
}

func allKnow(nodes []*node, n int) bool {
	return !slices.ContainsFunc(nodes, func(nd *node) bool { return aliveCount(nd.Gossip) != n })
}

func TestANodeWithoutTheKeyCannotJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		before := nodes[0].Rejected()
		cfg := net.config(8, net.address(0), net.address(1))
		cfg.Key = key(2)
		stranger := net.start(t, 8, cfg)
		always(t, 2*time.Minute, "the farm has its three", func() bool {
			return allKnow(nodes, 3) && len(nodes[0].Members()) == 3
		})
		if got := len(stranger.Members()); got != 1 {
			t.Errorf("the stranger knows %d members; want itself alone", got)
		}
		if got := nodes[0].Rejected() - before; got == 0 {
			t.Error("nothing that the stranger sent was counted")
		}
	})
}

func TestInvalidPacketsAreRejectedAndCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		for i := range 200 {
			junk := [][]byte{{}, {2}, []byte("plain"), bytes.Repeat([]byte{1}, 60), make([]byte, 60_000)}[i%5]
			net.inject(nodes[0].address, junk)
			time.Sleep(10 * time.Millisecond)
		}
		if got := nodes[0].Rejected(); got != 200 {
			t.Errorf("Refused() = %d; want 200", got)
		}
		if !allKnow(nodes, 3) {
			t.Error("the farm has lost members")
		}
	})
}

// inject puts a packet in front of a node.
func (n *network) inject(to string, b []byte) {
	dest, _ := n.reach(to, to)
	dest.packets <- &memberlist.Packet{
		Buf:       b,
		From:      &net.UDPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 9},
		Timestamp: time.Now(),
	}
}

func TestANodeJoinsAsSoonAsItHasTheKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		cfg := net.config(8, net.address(0))
		cfg.Key = nil
		late := net.start(t, 8, cfg)
		time.Sleep(10 * time.Minute)
		if err := late.SetKey(key(1)); err != nil {
			t.Fatal(err)
		}
		eventually(t, time.Second, "it knows the farm", func() bool { return aliveCount(late.Gossip) == 4 })
		eventually(t, 10*time.Second, "the farm knows it", func() bool { return allKnow(nodes, 4) })
		if err := late.SetKey([]byte("short")); err == nil {
			t.Error("SetKey(short) = nil; want an error")
		}
	})
}

// blocklist blocks one ID, unless the node has a token.
type blocklist struct{ id atomic.Pointer[string] }

func (b *blocklist) blocks(m member.Member) bool {
	id := b.id.Load()
	return id != nil && *id == m.ID && m.Token == ""
}

func (b *blocklist) set(id string, nodes []*node) {
	b.id.Store(&id)
	for _, nd := range nodes {
		nd.ApplyBlocklist()
	}
}

func TestABlockedMemberIsRemovedAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		var r blocklist
		nodes := sealedFarm(t, net, 5, func(cfg *gossip.Config) { cfg.Blocked = r.blocks })
		r.set("node-004", nodes)
		always(t, 10*time.Minute, "it stays away", func() bool {
			return !slices.ContainsFunc(nodes[:4], func(nd *node) bool {
				return len(nd.Members()) != 4 || len(ringOf(nd)) != 4
			})
		})
		if err := nodes[4].UpdateSelf(func(m *member.Member) { m.Token = "new" }); err != nil {
			t.Fatal(err)
		}
		eventually(t, 2*time.Minute, "it is back with a new token", func() bool {
			return allKnow(nodes, 5) && len(ringOf(nodes[0])) == 5
		})
		always(t, time.Minute, "it stays", func() bool { return allKnow(nodes, 5) })
	})
}

func TestABlockedMemberDoesNotReturnThroughOtherMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		var r blocklist
		// The last node refuses nobody: it has not heard yet.
		last := 4
		nodes := sealedFarm(t, net, 5, func(cfg *gossip.Config) {
			if cfg.ID != fmt.Sprintf("node-%03d", last) {
				cfg.Blocked = r.blocks
			}
		})
		rest := []*node{nodes[0], nodes[1], nodes[2]}
		r.set("node-003", rest)
		snapshot := nodes[last].Snapshot()
		always(t, 3*time.Minute, "it stays away", func() bool {
			if err := nodes[0].Merge(snapshot); err != nil {
				t.Fatal(err)
			}
			return !slices.ContainsFunc(rest, func(nd *node) bool { _, ok := nd.Member("node-003"); return ok })
		})
		nodes[3].kill() // others hold its place from here on, and tell
		always(t, 3*time.Minute, "it stays away", func() bool {
			return !slices.ContainsFunc(rest, func(nd *node) bool { _, ok := nd.Member("node-003"); return ok })
		})
		if bytes.Contains(nodes[0].Snapshot(), []byte("node-003")) {
			t.Error("a snapshot names a member that is refused")
		}
	})
}

func TestMembersAnnounceTheirRevocations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		if err := nodes[2].UpdateSelf(func(m *member.Member) { m.Revocations = 1 << 60 }); err != nil {
			t.Fatal(err)
		}
		eventually(t, 5*time.Second, "the others see its hash", func() bool {
			m, _ := nodes[0].Member("node-002")
			return m.Revocations == 1<<60
		})
	})
}

func TestNodesWithTheLongestTextsFormAFarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sealedFarm(t, newNetwork(t), 4, func(cfg *gossip.Config) {
			long := func(text string) string { return fmt.Sprintf("%64s", text) }
			cfg.ID, cfg.BootID, cfg.Zone, cfg.Version = long(cfg.ID), long("boot"),
				long("zone"), long("v1")
			cfg.Name = long("name")
		})
	})
}
