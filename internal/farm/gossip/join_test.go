package gossip_test

import (
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	gossippb "github.com/pullonce/pullonce/proto/gossip"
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

func TestANewNodeFindsItsFarmWhenForgedGossipStops(t *testing.T) {
	if testing.Short() {
		t.Skip("this test crashes the race detector of Go 1.26, and make race uses -short")
	}
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 2, nil)
		hosts := []string{net.address(0), net.address(1), net.address(2)}
		net.setCut(func(from, to string) bool { return from == hosts[2] || !slices.Contains(hosts, to) }) // the member is faster than the seed
		cfg := net.config(2, hosts[0])
		cfg.Keys = [][]byte{key(1)}
		nodes = append(nodes, net.start(t, 2, cfg))
		for i := range 4200 {
			address := net.address(100 + i)
			packet := forgedAlive(t, fmt.Sprint("invented-", i), address, 1, meta(address, gossippb.State_STATE_ACTIVE))
			for _, host := range hosts {
				net.inject(host, packet)
			}
			synctest.Wait()
		}
		net.setCut(func(_, to string) bool { return !slices.Contains(hosts, to) }) // questions to invented members time out
		eventually(t, 5*time.Minute, "the three real members know each other", func() bool {
			return allKnow(nodes, 3) && len(ringOf(nodes[2])) == 3
		})
	})
}

func TestAForgedEntryChangesNoRingAndEndsWhileItsMemberIsOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		victim := nodes[2]
		for _, nd := range nodes[:2] { // no incarnation can refute the highest one
			net.inject(nd.address, forgedAlive(t, victim.Self().ID, victim.address, math.MaxUint32, meta(victim.address, gossippb.State_STATE_DRAINING)))
		}
		always(t, 10*time.Minute, "the ring has all members", func() bool {
			return allKnow(nodes, 3) && len(ringOf(nodes[0])) == 3 && len(ringOf(nodes[1])) == 3
		})
		victim.kill()
		time.Sleep(10 * time.Minute)
		cfg := net.config(2, net.address(0))
		cfg.Keys = [][]byte{key(1)}
		nodes[2] = net.start(t, 2, cfg)
		time.Sleep(time.Minute)
		checkAllInGossip(t, net, nodes)
	})
}
