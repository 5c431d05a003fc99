package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A ruledFarm has a pinned tag that the upstream has since moved, and a blocked image.
type ruledFarm struct {
	*testfarm.Farm
	t                       *testing.T
	pinned, latest, blocked *images.Image
}

func startRuledFarm(t *testing.T, servers int) ruledFarm {
	t.Helper()
	f := ruledFarm{Farm: testfarm.Start(t, testfarm.Options{Servers: servers, Agents: 1}), t: t}
	f.pinned = testfarm.PutImage(t, f.Farm, 9500, testfarm.Web, "stable", 4000)
	testfarm.RunImageCommand(t, f.Farm, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
	f.latest = testfarm.PutImage(t, f.Farm, 9501, testfarm.Web, "stable", 4000)
	f.blocked = testfarm.PutImage(t, f.Farm, 9502, testfarm.Web, "bad", 4000)
	testfarm.BlockImage(t, f.Farm, testfarm.Web+":bad@"+f.blocked.Digest.String())
	time.Sleep(time.Minute)
	return f
}

// want checks for the given duration that the nodes apply the pin and the block, or that they apply neither.
func (f ruledFarm) want(applied bool, duration time.Duration, nodes ...*testfarm.Node) {
	f.t.Helper()
	stable, status := f.latest, http.StatusOK
	if applied {
		stable, status = f.pinned, http.StatusForbidden
	}

	for end := time.Now().Add(duration); time.Now().Before(end) && !f.t.Failed(); time.Sleep(500 * time.Millisecond) {
		testfarm.WantStable(f.t, stable, nodes...)
		for _, n := range nodes {
			got := testfarm.StatusOf(f.t, n, http.MethodGet, testfarm.Web+"/manifests/bad", testfarm.AcceptAll...)
			if got != status {
				f.t.Errorf("GET of the blocked tag on %s = %d; want %d", n.Name(), got, status)
			}
		}
	}
}

// wantListed checks that n's status lists the given number of former pins, former blocks and alarms about them.
func (f ruledFarm) wantListed(want int, n *testfarm.Node) {
	f.t.Helper()
	s, err := n.Admin().Status(f.t.Context(), 5*time.Second)
	testfarm.NoError(f.t, err)

	pins := slices.DeleteFunc(s.Pins, func(p imageapi.Pin) bool { return !p.Former })
	hasAlarm := testfarm.HasAlarm(n, "previous farm's pins")
	if len(pins) != want || len(s.FormerBlocks) != want || hasAlarm != (want > 0) {
		f.t.Errorf("former pins = %v, former blocks = %v, alarm = %v; want %d of each",
			pins, s.FormerBlocks, hasAlarm, want)
	}
}

func TestFormerRulesApplyUntilRestore(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRuledFarm(t, 3)
		agent := f.Agents()[0]
		for range 2 { // the operator may replace the tokens again before the restore
			f.NewTokens()
			agent.ChangeToken(f.AgentToken)
			f.want(true, 5*time.Second, f.Nodes...)
			for _, n := range f.Servers() {
				n.ChangeToken(f.ServerToken)
				f.want(true, 10*time.Second, f.Nodes...)
			}
		}

		f.CutPower(agent)
		agent.Start()
		f.want(true, 10*time.Second, f.Nodes...)
		f.wantListed(1, agent)

		_, err := f.Nodes[0].Admin().RestoreCatalog(t.Context(), adminapi.Restore{PreRotation: true})
		testfarm.NoError(t, err)
		f.want(true, 15*time.Second, f.Nodes...)
		f.wantListed(0, agent)

		testfarm.RunImageCommand(t, f.Farm, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, f.latest, f.Nodes...)
	})
}

// A new server serves an empty plan until it learns that the farm had a catalog. Whether an agent reads that plan
// depends on when each of them polls.
func TestFormerRulesOutlastEmptyPlan(t *testing.T) {
	for i := range testsize.Pick(2, 8) {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startRuledFarm(t, 1)
				server, agent := f.Nodes[0], f.Nodes[1]
				f.Kill(server)
				f.Remove(server)
				f.NewTokens()
				agent.ChangeToken(f.AgentToken)
				time.Sleep(30*time.Second + time.Duration(i)*130*time.Millisecond)

				f.Add(func(c *node.Config) { c.Catalog.Expect = 1 })
				f.want(true, 15*time.Second, agent)
			})
		})
	}
}

func TestFormerRulesEndWithEmptyRestore(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRuledFarm(t, 1)
		server, agent := f.Nodes[0], f.Nodes[1]
		f.Kill(server)
		f.Remove(server)
		f.NewTokens()
		f.SettleCatalog(f.Add(func(c *node.Config) { c.Catalog.Expect = 1 }))

		agent.ChangeToken(f.AgentToken)
		f.want(true, 30*time.Second, agent)

		testfarm.RestoreCatalog(t, f.Farm, adminapi.Restore{Empty: true})
		f.want(false, time.Second, agent)
	})
}

func TestFormerRulesEndInUnrelatedFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRuledFarm(t, 1)
		server, agent := f.Nodes[0], f.Nodes[1]
		f.Remove(server)
		f.NewTokens()
		other := f.Add(func(c *node.Config) { c.Catalog.Expect = 1 })
		f.SettleCatalog(other)
		testfarm.SetUser(t, f.Farm, other, "alice", "a")

		agent.ChangeToken(f.AgentToken)
		time.Sleep(5 * time.Second)
		f.want(false, time.Second, agent)
	})
}

// A compromised server could have forged a warm-up job, so a node that changes farms must not continue it.
func TestFormerWarmupJobsEnd(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRuledFarm(t, 1)
		testfarm.PutImage(t, f.Farm, 9520, testfarm.Web, "warm", 4000)
		testfarm.WarmAll(t, f.Farm, testfarm.Web+":warm", testfarm.Hour)
		time.Sleep(time.Minute)

		f.Hub.Reset()
		f.RotateTokens()
		if got := f.Hub.Stats().Manifests; len(got) > 0 {
			t.Errorf("manifest requests after the farm changed = %+v; want none", got)
		}
	})
}

// A former pin must not deliver content that only the previous farm vouched for.
func TestFormerPinServesOnlyUpstreamContent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		testfarm.PutImage(t, f, 9510, testfarm.Web, "stable", 4000)
		local := testfarm.RandomImage(t, 9511, "amd64")
		archive := testfarm.LayoutOf(t, local, "docker.io/"+testfarm.WebStable).Tar(t)
		testfarm.ImportInto(t, f, archive, imageapi.Import{})
		name := testfarm.WebStable + "@" + local.Digest.String()
		testfarm.RunImageCommand(t, f, imageapi.SetPin, name, imageapi.Request{})
		for _, n := range f.Nodes {
			testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
		}
		testfarm.WantStable(t, local, f.Nodes...)
		time.Sleep(time.Minute)

		f.RotateTokens()
		for _, n := range f.Nodes {
			if got := testfarm.ResolveStableTag(t, n); got != "" {
				t.Errorf("%s resolves the tag to %s; want an error", n.Name(), got)
			}
		}
	})
}
