package gossip_test

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/farm/gossip"
)

// Nodes must learn about new members through full state exchanges over TCP, because UDP gossip is too slow when
// hundreds of nodes start at once. The test simulates this with a small farm that drops all UDP packets.
func TestJoinsPropagateWithoutUDPGossip(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const n = 32
		net := newNetwork(t)
		net.dropsPackets = true

		var nodes []*node
		for i := range n {
			nd := net.startJoining(t, i, net.config(i, net.address(0)))
			<-nd.Joined()
			nd.activate(t)
			nodes = append(nodes, nd)
		}

		eventually(t, gossip.LAN().ExchangeInterval/2, "most nodes have a nearly complete ring", func() bool {
			behind := slices.DeleteFunc(slices.Clone(nodes), func(nd *node) bool {
				return len(nd.RingMembers()) > n*3/4
			})
			return len(behind) < n/4
		})
	})
}
