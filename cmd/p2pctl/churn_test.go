package main

import (
	"errors"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/doctor"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// startChurnFarm starts a farm in which every node has the given gossip.forget_after setting.
func startChurnFarm(t *testing.T, servers, agents int, forgetAfter time.Duration) *testfarm.Farm {
	f := testfarm.Start(t, testfarm.Options{
		Servers: servers,
		Agents:  agents,
		Change:  testfarm.ForgetAfter(forgetAfter),
	})
	testfarm.PutImage(t, f, 1, web, "stable", 2048)
	return f
}

// stopHosts stops the nodes and waits until the farm has marked them as gone.
func stopHosts(nodes ...*testfarm.Node) {
	for _, n := range nodes {
		n.Stop()
	}
	time.Sleep(2 * time.Minute)
}

// appAt returns an app that is connected to n, and the buffer that receives its output.
func appAt(t *testing.T, n *testfarm.Node) (*app, *strings.Builder) {
	var out strings.Builder
	a := &app{client: n.Admin(), stdout: &out, stderr: &out}
	a.withHostNames = a.hostNameReplacer(t.Context())
	return a, &out
}

// imageCommandAt runs an image command on n, and returns its warnings and notices and its error.
func imageCommandAt(t *testing.T, n *testfarm.Node, c imageapi.Command, q imageapi.Request) (string, error) {
	a, out := appAt(t, n)
	err := a.showImageCommand(t.Context(), c, q, func(imageapi.Result) string { return "" })
	return out.String(), err
}

// memberChecks returns the problems that p2pctl doctor reports about the members and the quorum.
func memberChecks(t *testing.T, n *testfarm.Node) string {
	t.Helper()
	probes, err := n.Admin().Probe(t.Context())
	testfarm.NoError(t, err)
	catalog, err := n.Admin().CatalogStatus(t.Context(), time.Minute)
	testfarm.NoError(t, err)

	var lines strings.Builder
	for _, r := range doctor.Farm(n.MustStatus(), probes, catalog) {
		isAboutMembers := strings.HasSuffix(r.Check, "members") || r.Check == "gossip" || r.Check == "quorum"
		if isAboutMembers && r.Level != doctor.OK {
			lines.WriteString(resultText(r, false))
		}
	}
	return lines.String()
}

// If hosts are expected to come and go, doctor and image ls report gone members as a notice. Changes to pins and blocks
// still report them as a problem, because a gone host may be partitioned and still serving.
func TestChurnMakesGoneMembersNotice(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := startChurnFarm(t, 3, 1, 15*time.Minute)
		at := f.Nodes[0]
		gone := []*testfarm.Node{f.Nodes[2], f.Nodes[3]}
		f.AwaitReady(f.Add(nil))
		stopHosts(gone...)
		time.Sleep(5 * time.Minute) // the new server replaces the old one as a voter

		checks := memberChecks(t, at)
		list, err := imageCommandAt(t, at, imageapi.List, imageapi.Request{})
		if err != nil || !strings.Contains(list, "notice: ") || strings.Contains(list, "warning") {
			t.Errorf("image ls = %v and printed %q; want success and only a notice", err, list)
		}
		if !strings.HasPrefix(checks, "•") || strings.ContainsAny(checks, "×‼") {
			t.Errorf("doctor printed %q; want only a notice", checks)
		}
		for _, n := range gone {
			if !strings.Contains(list, n.Name()) || !strings.Contains(checks, n.Name()) {
				t.Errorf("image ls printed %q and doctor printed %q; want both to list %s", list, checks, n.Name())
			}
		}

		for _, c := range []imageapi.Command{imageapi.SetPin, imageapi.Unpin} {
			out, err := imageCommandAt(t, at, c, imageapi.Request{Images: []string{webStable}})
			if !errors.Is(err, errDegraded) {
				t.Errorf("%v = %v and printed %q; want exit code 3", c, err, out)
			}
		}
		if r := testfarm.BlockImage(t, f, testfarm.Sum256(nil).String()); len(r.Failed) != 2 {
			t.Errorf("block lists %v as failed; want the 2 gone members", r.Failed)
		}
	})
}

// Gone members remain a problem if hosts are expected to be permanent, or if this node may be the partitioned one.
func TestChurnDoesNotHideFailures(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		agents      int
		forgetAfter time.Duration
	}{
		"permanent hosts":    {2, 72 * time.Hour},
		"no member responds": {1, 15 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startChurnFarm(t, 1, c.agents, c.forgetAfter)
				stopHosts(f.Agents()[0])

				if checks := memberChecks(t, f.Nodes[0]); !strings.Contains(checks, "× to members") {
					t.Errorf("doctor printed %q; want the member check to fail", checks)
				}
				out, err := imageCommandAt(t, f.Nodes[0], imageapi.List, imageapi.Request{})
				if !errors.Is(err, errDegraded) {
					t.Errorf("image ls = %v and printed %q; want exit code 3", err, out)
				}
			})
		})
	}
}

// The Kubernetes example in docs/rollouts.md must stop the deployment if only servers can preload the image.
func TestWarmExampleFailsWithoutAgents(t *testing.T) {
	testsize.Heavy(t)
	example := docpage.Read(t, "../../docs/rollouts.md").Take("kubectl set image")
	options := warmOptions{hosts: "all", wait: "95%", pin: true, timeout: time.Minute}
	if flag := regexp.MustCompile(`--hosts (\S+)`).FindStringSubmatch(example); flag != nil {
		options.hosts = flag[1]
	}

	testfarm.Test(t, func(t *testing.T) {
		f := startChurnFarm(t, 1, 1, 15*time.Minute)
		a, out := appAt(t, f.Nodes[0])
		testfarm.NoError(t, a.warm(t.Context(), []string{webStable}, options))

		stopHosts(f.Agents()...)
		err := a.warm(t.Context(), []string{webStable}, options)
		if err == nil || !strings.Contains(err.Error(), "fewer than 95% of the hosts can preload") {
			t.Errorf("warm --hosts %s = %v and printed %q; want too few hosts", options.hosts, err, out)
		}
	})
}

// After a power failure, gossip does not know the hosts that stayed off, but they still have the image.
func TestImageRemoveReportsHostThatStayedOff(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		testfarm.PutImage(t, f, 1, web, "stable", 2048)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), agent, web, "stable"))
		time.Sleep(time.Minute) // let the catalog record the hosts

		f.Kill(agent)
		server.Restart()
		f.AwaitReady(server)

		a, out := appAt(t, server)
		err := a.showImageCommand(t.Context(), imageapi.Remove, imageapi.Request{Images: []string{webStable}},
			removedText)
		for _, want := range []string{agent.Name(), "remove the image when they reconnect"} {
			if !errors.Is(err, errDegraded) || !strings.Contains(out.String(), want) {
				t.Errorf("image rm = %v and printed %q; want exit code 3 and %q", err, out, want)
			}
		}
	})
}
