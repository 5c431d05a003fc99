//go:build linux && system

package puppets_test

import (
	"fmt"
	"math"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/puppets"
)

// The same bounds hold for an agent in farms of two sizes (P14).
func TestSystemWhatAnAgentCostsDoesNotGrowWithTheFarm(t *testing.T) {
	program, err := procfarm.Build(t.Context(), t.TempDir())
	must(t, err)
	for i, members := range []int{200, 600} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			t.Parallel()
			ctx := t.Context()
			h, err := hub.Start(hub.Config{})
			must(t, err)
			defer func() { must(t, h.Close()) }()
			cfg := procfarm.Config{
				Program:   program,
				Dir:       t.TempDir(),
				Nodes:     1,
				Upstream:  h.URL(),
				Network:   60 + i,
				FreePorts: true,
			}
			f, err := puppets.StartFarm(ctx, cfg, members)
			must(t, err)
			defer func() { must(t, f.Close()) }()

			agent, err := f.StartAgent(ctx)
			must(t, err)
			started, oldNews := handshakes(t, agent), f.Crowd.RedundantUpdates()
			must(t, f.AddPuppets(ctx, 4, agent))
			metrics, err := agent.Metrics(ctx)
			must(t, err)
			atMost(t, "handshakes for its start", started, 16)
			atMost(t, "handshakes for four joins", handshakes(t, agent)-started, 4)
			atMost(t, "connections", metrics["p2pd_trust_connections"], 16)
			atMost(t, "goroutines", metrics["go_goroutines"], 150)
			atMost(t, "announcements of old members after the start", float64(f.Crowd.RedundantUpdates()-oldNews), 15)

			before := handshakes(t, agent)
			must(t, f.QueryStatus(ctx, agent))
			atMost(t, "handshakes for the farm's status", handshakes(t, agent)-before, 2*math.Sqrt(float64(members)))

			pull, err := f.PreparePull(ctx, agent, h, 8<<20)
			must(t, err)
			calls := f.Crowd.Calls()
			must(t, pull(ctx))
			atMost(t, "calls of an owner while all members pull", float64(f.Crowd.Calls()-calls), 100)
		})
	}
}

func handshakes(t *testing.T, n *procfarm.Node) float64 {
	t.Helper()
	outgoing, incoming, err := puppets.Handshakes(t.Context(), n)
	must(t, err)
	return outgoing + incoming
}

func atMost(t *testing.T, what string, got, limit float64) {
	t.Helper()
	t.Logf("%s: %v", what, got)
	if got > limit {
		t.Errorf("%s: %v; want at most %v", what, got, limit)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
