package gossip_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// memberlist can drop a queued announcement, so a node repeats it. The test simulates the loss with a partition, and
// disables probes and full state exchanges because they could also deliver the update.
func TestUpdateSelfRepeatsLostAnnouncement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		var nodes []*node
		for i := range 2 {
			cfg := net.config(i, net.address(0))
			cfg.Timings.ProbeInterval = 1000 * time.Hour
			cfg.Timings.ExchangeInterval = 1000 * time.Hour
			nodes = append(nodes, net.start(t, i, cfg))
		}
		time.Sleep(time.Minute) // let the initial announcements finish
		hasUpdate := func() bool {
			return slices.ContainsFunc(nodes[0].Members(), func(m member.Member) bool { return m.Impaired })
		}

		net.setPartition(func(string, string) bool { return true })
		if err := nodes[1].UpdateSelf(func(m *member.Member) { m.Impaired = true }); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		if hasUpdate() {
			t.Fatal("the update arrived during the partition; want it lost")
		}

		net.setPartition(nil)
		eventually(t, 30*time.Second, "the other node receives the update", hasUpdate)
	})
}
