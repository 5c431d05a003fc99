package gossip_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// checkAllInGossip fails the test unless the nodes know each other and ask no questions. Nodes regularly ask a member that
// memberlist lacks. Such a member hears of no new members.
func checkAllInGossip(t *testing.T, net *network, nodes []*node) {
	t.Helper()
	before := net.questions.Load()
	always(t, 2*time.Minute, "all nodes know each other", func() bool { return allKnow(nodes, len(nodes)) })
	if got := net.questions.Load() - before; got != 0 {
		t.Errorf("nodes ask %d questions in a quiet farm; want none", got)
	}
}

// The first exchange of lists only causes questions. A member can make the next ones fail by filling the gossip port.
func TestANodeEntersGossipAlthoughItsSecondExchangeFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		net.latency = time.Millisecond
		var full atomic.Bool
		var connections atomic.Int64
		net.refuses = func(from, to string) bool {
			return full.Load() && (from == net.address(5) || to == net.address(5)) && connections.Add(1) > 1
		}
		nodes := sealedFarm(t, net, 5, nil)
		full.Store(true)
		cfg := net.config(5, net.address(0))
		cfg.Keys = [][]byte{key(1)}
		nodes = append(nodes, net.start(t, 5, cfg))
		time.Sleep(time.Second)
		full.Store(false)
		time.Sleep(5 * time.Minute)
		checkAllInGossip(t, net, nodes)
	})
}

// The victim still answers questions, so no node takes it for absent.
func TestANodeReturnsToGossipAfterForgedDepartures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 5, nil)
		time.Sleep(time.Minute)
		left := func(nd *node) []byte {
			id := nd.Self().ID
			return forge(t, deadMessage, field{"Incarnation", uint32(1000)}, field{"Node", id}, field{"From", id})
		}
		victim := nodes[4]
		for _, other := range nodes[:4] {
			net.inject(other.address, left(victim))
			net.inject(victim.address, left(other))
		}
		time.Sleep(10 * time.Minute)
		checkAllInGossip(t, net, nodes)
	})
}
