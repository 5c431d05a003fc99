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

// A host that does not restart after a farm-wide power failure stays in the status until an operator removes it.
func TestStatusListsMissingHostUntilRemoved(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		server := f.Nodes[0]
		agent := f.Nodes[1]
		lost := f.Nodes[2]
		f.Eventually("three hosts to be listed", func() bool { return server.Metric("p2pd_hosts_listed") == 3 })

		f.CutPower(f.Nodes...)
		server.Start()
		agent.Start()
		for _, n := range []*testfarm.Node{server, agent} {
			f.Eventually("the status to report the missing host", func() bool {
				s, state := testfarm.StatusAt(t, n, lost.ID())
				return state == member.Gone && s.Degraded && strings.Contains(s.Summary, lost.Config.Name+" is gone")
			})
		}

		f.Eventually("the server to see the agent as active", func() bool {
			_, state := testfarm.StatusAt(t, server, agent.ID())
			return state == member.Active
		})

		_, err := agent.Admin().RemoveNode(t.Context(), lost.ID())
		if err == nil || !strings.Contains(err.Error(), "run this on a server") {
			t.Errorf("RemoveNode() on an agent = %v; want an error that advises using a server", err)
		}
		_, err = server.Admin().RemoveNode(t.Context(), agent.ID())
		if err == nil || !strings.Contains(err.Error(), "the host is running") {
			t.Errorf("RemoveNode() of a live host = %v; want an error that the host is running", err)
		}

		f.Eventually("RemoveNode to succeed", func() bool {
			_, err := server.Admin().RemoveNode(t.Context(), lost.ID())
			return err == nil
		})
		f.Eventually("the farm to become healthy", func() bool {
			s, state := testfarm.StatusAt(t, agent, lost.ID())
			return state == "" && !s.Degraded
		})

		lost.Start() // removal does not revoke the host, so it can rejoin
		f.Settle()
	})
}

// If Hosts.ForgetAfter is short, a stopped host is removed from the hash ring and the farm status without an alarm.
func TestEphemeralHostLeavesWithoutAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(_ int, c *node.Config) {
			c.Hosts.ForgetAfter = 2 * time.Second
		}})
		agent, lost := f.Nodes[1], f.Nodes[2]

		lost.Stop()
		f.Eventually("the host to leave the ring and the status", func() bool {
			s, state := testfarm.StatusAt(t, agent, lost.ID())
			if state == member.Gone && strings.Contains(s.Summary, "is gone") {
				t.Fatalf("summary = %q; want no alarm about the stopped host", s.Summary)
			}
			_, members := agent.Ring()
			return state == "" && members == 2
		})
	})
}

func TestStatusReportsUnreachablePeerAddress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const wrong = "10.0.0.1:1"
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.Add(func(c *node.Config) { c.PeerAdvertise = wrong })

		f.Eventually("a warning about the unreachable address", func() bool {
			s, _ := testfarm.StatusAt(t, f.Nodes[1], "")
			return s.Degraded &&
				strings.Contains(s.Summary, "on node-1, other members cannot reach this node at "+wrong)
		})
	})
}

func TestRestartCausesNoRingOrAddressWarning(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		restarted := f.Nodes[2]

		for range 3 {
			restarted.Restart()
			f.Eventually("the restarted node to become active", func() bool {
				s, state := testfarm.StatusAt(t, restarted, restarted.ID())
				for _, w := range s.Warnings {
					if w.Kind == adminapi.WarnRing || strings.Contains(w.Text, "cannot reach this node") {
						t.Errorf("unexpected warning after a restart: %q", w)
					}
				}
				return state == member.Active
			})
		}
	})
}

func TestRemoveNodeSuggestsDrainingRunningHost(t *testing.T) {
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
		time.Sleep(time.Minute) // wait for all servers to become voters

		if _, err := server.Admin().DrainNode(t.Context(), drained.ID(), false); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the server to finish draining", func() bool {
			d, err := server.Admin().DrainProgress(t.Context(), drained.ID(), adminapi.DefaultQueryTimeout)
			return err == nil && d.Drained
		})
		time.Sleep(time.Minute)

		name := drained.Config.Name
		wantSummary(t, server, true, "while "+name+" is drained.*`p2pctl node drain "+name+" --cancel`")
	})
}

func TestPinErrorDoesNotRepeatOperationName(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		request := imageapi.Request{Images: []string{"team/missing:1"}}

		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.SetPin, request)

		if err == nil || strings.Count(err.Error(), "resolve") != 1 {
			t.Errorf("pinning a missing image returned %v; want an error that contains \"resolve\" once", err)
		}
	})
}
