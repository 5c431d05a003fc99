package transfer

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
)

func TestANodeWithACongestedLinkWaitsLongerForProbes(t *testing.T) {
	for requested, wantsLonger := range map[int64]bool{2 << 20: false, 16 << 20: true} {
		synctest.Test(t, func(t *testing.T) {
			cfg := peers.Default()
			cfg.Self = member.Member{ID: "self", PeerAddr: "self"}
			network, err := peers.New(cfg, peers.Options{}, slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
			r := newResources(Default(), Parts{Peers: network}, slog.New(slog.DiscardHandler))
			r.health.watchRequest(member.Member{ID: "a"})
			r.health.watchRequest(member.Member{ID: "b"})
			r.receiving.Store(requested)
			time.Sleep(2 * time.Second)
			r.counters.upstreamBytes.Add(2_500_000) // 10 Mbit/s
			r.health.noteBacklog()
			if got := network.Latency.Extend(time.Second); (got > time.Second) != wantsLonger {
				t.Errorf("with %d bytes requested, a probe of 1s gets %v; want more: %v", requested, got, wantsLonger)
			}
		})
	}
}
