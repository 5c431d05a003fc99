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

// An agent's handshakes, connections, goroutines and RPCs must stay within the same limits in farms of 200 and 600
// members (P14). Only the limit for a status query grows, with the square root of the farm size.
func TestSystemAgentOverheadStaysBoundedAsFarmGrows(t *testing.T) {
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

			startup := handshakes(t, agent)
			updatesBefore := f.Crowd.RedundantUpdates()
			must(t, f.AddPuppets(ctx, 4, agent))
			metrics, err := agent.Metrics(ctx)
			must(t, err)

			// Check that the metrics exist, because a missing metric would read as zero and satisfy every limit.
			for _, name := range []string{
				"go_goroutines",
				"p2pd_trust_connections",
				`p2pd_trust_started_handshakes_total{direction="in"}`,
				`p2pd_trust_started_handshakes_total{direction="out"}`,
			} {
				if _, ok := metrics[name]; !ok {
					t.Errorf("agent does not export metric %s", name)
				}
			}

			atMost(t, "TLS handshakes during agent startup", startup, 16)
			atMost(t, "TLS handshakes while 4 members join", handshakes(t, agent)-startup, 4)
			atMost(t, "open peer connections", metrics["p2pd_trust_connections"], 16)
			atMost(t, "goroutines", metrics["go_goroutines"], 150)
			atMost(t, "redundant gossip updates after startup", float64(f.Crowd.RedundantUpdates()-updatesBefore), 15)

			before := handshakes(t, agent)
			must(t, f.QueryStatus(ctx, agent))
			atMost(t, "TLS handshakes for a status query", handshakes(t, agent)-before, 2*math.Sqrt(float64(members)))

			pull, err := f.PreparePull(ctx, agent, h, 8<<20)
			must(t, err)
			calls := f.Crowd.Calls()
			must(t, pull(ctx))
			atMost(t, "outgoing RPCs while all members pull a blob", float64(f.Crowd.Calls()-calls), 100)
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
		t.Errorf("%s = %v; want at most %v", what, got, limit)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
