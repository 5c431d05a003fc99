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

// startFarmWith starts n nodes with a shared encryption key and waits until they have discovered each other. If
// configure is not nil, it is applied to each node's configuration.
func startFarmWith(t *testing.T, net *network, n int, configure func(*gossip.Config)) []*node {
	t.Helper()
	nodes := make([]*node, n)
	for i := range nodes {
		cfg := net.config(i, net.address(0), net.address(1))
		if configure != nil {
			configure(&cfg)
		}
		nodes[i] = net.start(t, i, cfg)
	}

	eventually(t, 10*time.Second, fmt.Sprintf("all %d nodes discover each other", n), func() bool {
		return allSeeAlive(nodes, n) && !slices.ContainsFunc(nodes, func(nd *node) bool { return len(ringOf(nd)) != n })
	})
	return nodes
}

// allSeeAlive reports whether every node counts exactly n live members.
func allSeeAlive(nodes []*node, n int) bool {
	return !slices.ContainsFunc(nodes, func(nd *node) bool { return aliveCount(nd.Gossip) != n })
}

func TestJoinFailsWithWrongKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarmWith(t, net, 3, nil)
		before := nodes[0].Rejected()

		cfg := net.config(8, net.address(0), net.address(1))
		cfg.Key = key(2)
		outsider := net.start(t, 8, cfg)

		always(t, 2*time.Minute, "the farm has only its 3 original members", func() bool {
			return allSeeAlive(nodes, 3) && len(nodes[0].Members()) == 3
		})
		if got := len(outsider.Members()); got != 1 {
			t.Errorf("node with the wrong key has %d members; want 1 (itself)", got)
		}
		if got := nodes[0].Rejected() - before; got == 0 {
			t.Error("rejection count did not increase after join attempts with the wrong key")
		}
	})
}

func TestPortRejectsInvalidPackets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarmWith(t, net, 3, nil)

		for i := range 200 {
			junk := [][]byte{{}, {2}, []byte("plain"), bytes.Repeat([]byte{1}, 60), make([]byte, 60_000)}[i%5]
			net.inject(nodes[0].address, junk)
			time.Sleep(10 * time.Millisecond)
		}

		if got := nodes[0].Rejected(); got != 200 {
			t.Errorf("gossip port rejected %d invalid packets; want 200", got)
		}
		if !allSeeAlive(nodes, 3) {
			t.Error("membership changed after invalid packets; want 3 live members on every node")
		}
	})
}

// inject delivers a packet from an unknown host to the node at the given address.
func (n *network) inject(to string, b []byte) {
	dest, _ := n.route(to, to)
	dest.packets <- &memberlist.Packet{
		Buf:       b,
		From:      &net.UDPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 9},
		Timestamp: time.Now(),
	}
}

func TestJoinSucceedsAsSoonAsEncryptionKeyIsSet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarmWith(t, net, 3, nil)
		cfg := net.config(8, net.address(0))
		cfg.Key = nil
		late := net.start(t, 8, cfg)
		time.Sleep(10 * time.Minute)

		if err := late.SetKey(key(1)); err != nil {
			t.Fatal(err)
		}
		eventually(t, time.Second, "the new node joins the farm", func() bool { return aliveCount(late.Gossip) == 4 })
		eventually(t, 10*time.Second, "all members see the new node", func() bool { return allSeeAlive(nodes, 4) })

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

func TestBlocklistExcludesMemberUntilItHasNewToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		var blocked blocklist
		nodes := startFarmWith(t, net, 5, func(cfg *gossip.Config) { cfg.Blocked = blocked.blocks })

		blocked.set("node-004", nodes)
		always(t, 10*time.Minute, "the blocked node is absent from all other member lists and rings", func() bool {
			return !slices.ContainsFunc(nodes[:4], func(nd *node) bool {
				return len(nd.Members()) != 4 || len(ringOf(nd)) != 4
			})
		})

		if err := nodes[4].UpdateSelf(func(m *member.Member) { m.Token = "new" }); err != nil {
			t.Fatal(err)
		}
		eventually(t, 2*time.Minute, "the blocked node rejoins with a new token", func() bool {
			return allSeeAlive(nodes, 5) && len(ringOf(nodes[0])) == 5
		})
		always(t, time.Minute, "all 5 members remain alive", func() bool { return allSeeAlive(nodes, 5) })
	})
}

func TestBlocklistAppliesToRelayedGossip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		var blocked blocklist
		// The last node simulates a member that has not received the blocklist yet.
		last := 4
		nodes := startFarmWith(t, net, 5, func(cfg *gossip.Config) {
			if cfg.ID != fmt.Sprintf("node-%03d", last) {
				cfg.Blocked = blocked.blocks
			}
		})

		rest := []*node{nodes[0], nodes[1], nodes[2]}
		blocked.set("node-003", rest)
		snapshot := nodes[last].Snapshot()
		always(t, 3*time.Minute, "the blocked node remains excluded after Merge", func() bool {
			if err := nodes[0].Merge(snapshot); err != nil {
				t.Fatal(err)
			}
			return !slices.ContainsFunc(rest, func(nd *node) bool { _, ok := nd.Member("node-003"); return ok })
		})

		nodes[3].kill() // The last node now gossips about node-003 as an absent member.
		always(t, 3*time.Minute, "the blocked node remains excluded after it crashes", func() bool {
			return !slices.ContainsFunc(rest, func(nd *node) bool { _, ok := nd.Member("node-003"); return ok })
		})
		if bytes.Contains(nodes[0].Snapshot(), []byte("node-003")) {
			t.Error("Snapshot() contains the blocked member node-003")
		}
	})
}

func TestUpdateSelfPropagatesRevocations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarmWith(t, net, 3, nil)

		if err := nodes[2].UpdateSelf(func(m *member.Member) { m.Revocations = 1 << 60 }); err != nil {
			t.Fatal(err)
		}
		eventually(t, 5*time.Second, "node-000 receives the new revocation hash", func() bool {
			m, _ := nodes[0].Member("node-002")
			return m.Revocations == 1<<60
		})
	})
}

func TestJoinWithMaxLengthMetadata(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startFarmWith(t, newNetwork(t), 4, func(cfg *gossip.Config) {
			long := func(text string) string { return fmt.Sprintf("%64s", text) }
			cfg.ID = long(cfg.ID)
			cfg.BootID = long("boot")
			cfg.Zone = long("zone")
			cfg.Version = long("v1")
			cfg.Name = long("name")
		})
	})
}
