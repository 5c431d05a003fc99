package gossip_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestMemberUptimeResetsOnlyOnRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := startFarm(t, net, 3)
		time.Sleep(time.Minute)

		before, _ := nodes[0].Member("node-002")
		if got := time.Since(before.Since); got < time.Minute || got > 2*time.Minute || !before.GoneSince.IsZero() {
			t.Fatalf("member uptime = %v, GoneSince = %v; want 1m to 2m and the zero time", got, before.GoneSince)
		}

		if err := nodes[2].UpdateSelf(func(m *member.Member) { m.Zone = "zone-9" }); err != nil {
			t.Fatal(err)
		}
		eventually(t, 10*time.Second, "the member has its new zone and Since is unchanged", func() bool {
			m, _ := nodes[0].Member("node-002")
			return m.Zone == "zone-9" && m.Since.Equal(before.Since)
		})

		nodes[2].stop()
		eventually(t, 10*time.Second, "the member is marked as gone and Since is unchanged", func() bool {
			m, _ := nodes[0].Member("node-002")
			return m.State == member.Gone && time.Since(m.GoneSince) < 10*time.Second && m.Since.Equal(before.Since)
		})

		cfg := net.config(2, net.address(0))
		cfg.BootID = "boot-2"
		time.Sleep(time.Minute)
		net.start(t, 2, cfg)
		eventually(t, 10*time.Second, "Since and GoneSince are reset after the restart", func() bool {
			m, _ := nodes[0].Member("node-002")
			return m.BootID == "boot-2" && m.GoneSince.IsZero() && time.Since(m.Since) < 10*time.Second
		})
	})
}
