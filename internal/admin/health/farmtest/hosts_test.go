package farmtest

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestAHostThatDoesNotReturnAfterAPowerCutStaysInTheStatusUntilItIsRemoved(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		server := f.Nodes[0]
		agent := f.Nodes[1]
		lost := f.Nodes[2]
		f.Eventually("three hosts in the list", func() bool { return server.Metric("p2pd_hosts_listed") == 3 })
		f.CutPower(f.Nodes...)
		server.Start()
		agent.Start()
		for _, n := range []*testfarm.Node{server, agent} {
			f.Eventually("an alarm that names the host", func() bool {
				s, state := testfarm.StatusAt(t, n, lost.ID())
				return state == member.Gone && s.Degraded && strings.Contains(s.Summary, lost.Config.Name+" is gone")
			})
		}
		if _, err := agent.Admin().RemoveNode(t.Context(), lost.ID()); err == nil ||
			!strings.Contains(err.Error(), "run this on a server") {
			t.Errorf("RemoveNode() on an agent = %v; want the advice to use a server", err)
		}
		if _, err := server.Admin().RemoveNode(t.Context(), agent.ID()); err == nil {
			t.Error("RemoveNode() of a live host = nil; want an error")
		}
		f.Eventually("the removal", func() bool {
			_, err := server.Admin().RemoveNode(t.Context(), lost.ID())
			return err == nil
		})
		f.Eventually("a farm that is well", func() bool {
			s, state := testfarm.StatusAt(t, agent, lost.ID())
			return state == "" && !s.Degraded
		})

		lost.Start() // a removal is no revocation
		f.Settle()
	})
}

func TestWhereHostsComeAndGoAMissingOneIsNoAlarmAndLeavesTheRing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(_ int, c *node.Config) {
			c.Hosts.ForgetAfter = 2 * time.Second
		}})
		agent, lost := f.Nodes[1], f.Nodes[2]
		lost.Stop()
		f.Eventually("a ring and a status without the host", func() bool {
			s, state := testfarm.StatusAt(t, agent, lost.ID())
			if state == member.Gone && strings.Contains(s.Summary, "is gone") {
				t.Fatalf("summary %q; want no alarm for the host", s.Summary)
			}
			_, members := agent.Ring()
			return state == "" && members == 2
		})
	})
}

func TestANodeThatOthersCannotReachSaysSo(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const wrong = "10.0.0.1:1"
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.Add(func(c *node.Config) { c.PeerAdvertise = wrong })
		f.Eventually("a warning with the address", func() bool {
			s, _ := testfarm.StatusAt(t, f.Nodes[1], "")
			return s.Degraded &&
				strings.Contains(s.Summary, "on node-1, other members cannot reach this node at "+wrong)
		})
	})
}

func TestARestartRaisesNoWarningAboutTheRingOrTheAddress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		restarted := f.Nodes[2]
		for range 3 {
			restarted.Restart()
			f.Eventually("an active node", func() bool {
				s, state := testfarm.StatusAt(t, restarted, restarted.ID())
				for _, w := range s.Warnings {
					if w.Kind == adminapi.WarnRing || strings.Contains(w.Text, "cannot reach this node") {
						t.Errorf("warning %q; want none", w)
					}
				}
				return state == member.Active
			})
		}
	})
}

func TestRemoveNodeAdviceIncludesTarget(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		agent := f.Nodes[1]

		_, err := f.Nodes[0].Admin().RemoveNode(t.Context(), agent.ID())

		if want := "p2pctl node drain " + agent.Config.Name; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("RemoveNode() of a running host = %v; want an error with %q", err, want)
		}
	})
}

func TestStatusReportsDrainedServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		server := f.Nodes[0]
		drained := f.Nodes[1]
		time.Sleep(time.Minute) // all servers become voters

		if _, err := server.Admin().DrainNode(t.Context(), drained.ID(), false); err != nil {
			t.Fatal(err)
		}
		f.Eventually("a drained server", func() bool {
			d, err := server.Admin().DrainProgress(t.Context(), drained.ID(), adminapi.DefaultQueryTimeout)
			return err == nil && d.Drained
		})
		time.Sleep(time.Minute)

		name := drained.Config.Name
		wantFirstLine(t, server, true, "while "+name+" is drained.*`p2pctl node drain "+name+" --cancel`")
	})
}

func TestPinErrorMentionsOperationOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		request := imageapi.Request{Images: []string{"team/missing:1"}}

		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.SetPin, request)

		if err == nil || strings.Count(err.Error(), "resolve") != 1 {
			t.Errorf("pin of a missing image = %v; want an error that mentions the operation once", err)
		}
	})
}
