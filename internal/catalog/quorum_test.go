package catalog

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// waitReady waits until the nodes are ready.
func (n *fakeNetwork) waitReady(nodes ...*fakeNode) {
	n.t.Helper()
	for _, f := range nodes {
		n.waitFor(time.Minute, f.id+" to become ready", func() bool { return f.catalog.Ready() == nil })
	}
}

// startServers starts a farm, and waits until it has all its voters.
func (n *fakeNetwork) startServers(servers int) []*fakeNode {
	n.t.Helper()
	all := n.addServers(servers)
	for _, f := range all {
		f.start()
	}
	n.waitReady(all...)
	n.waitForVoters(40*time.Second, votersFor(servers))
	return all
}

// All servers can be replaced in turn, each as soon as the previous replacement is ready (P13). Stopped servers never
// restart in this test, so any loss of quorum would be permanent.
func TestRollingReplacementKeepsQuorum(t *testing.T) {
	for how, stop := range map[string]func(f *fakeNode){
		"SIGTERM": func(f *fakeNode) {
			f.catalog.StepDown()
			f.stop()
		},
		"kill": (*fakeNode).crash,
		"drain": func(f *fakeNode) {
			f.drain()
			f.net.waitFor(10*time.Second, "the drain to complete", func() bool {
				return f.catalog.CanLose(f.id) == nil
			})
			f.crash()
		},
	} {
		for _, newFirst := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/newFirst=%v", how, newFirst), func(t *testing.T) {
				withSeeds(t, 4, func(t *testing.T, n *fakeNetwork) { replaceAll(t, n, stop, newFirst) })
			})
		}
	}
}

// replaceAll replaces all servers of a farm, and checks that no write is lost.
func replaceAll(t *testing.T, n *fakeNetwork, stop func(*fakeNode), newFirst bool) {
	live := n.addJoiningServers([]int{3, 3, 3, 4, 5}[n.intn(5)])
	for _, f := range live {
		f.start()
	}
	n.waitReady(live...)

	rounds := len(live) + 1
	for i := range rounds {
		if err := live[n.intn(len(live))].push("r", fmt.Sprint("t", i), "x"); err != nil {
			t.Fatalf("push after %d replacements = %v; want nil\n%s", i, err, n.dump())
		}

		next := n.add(fmt.Sprint("new", n.intn(10), i), "")
		if !newFirst {
			stop(live[0])
		}
		next.start()
		n.waitReady(next)
		if newFirst {
			stop(live[0])
			n.waitFor(30*time.Second, "a leader to be elected", func() bool {
				_, err := next.catalog.Index(t.Context())
				return err == nil
			})
		}
		live = append(live[1:], next)
	}

	n.waitFor(30*time.Second, "stopped servers to be removed from the server list", func() bool {
		return len(live) > 3 || !slices.ContainsFunc(live[0].catalog.Servers(), func(id string) bool {
			return n.running(id) == nil
		})
	})
	n.waitForVoters(30*time.Second, votersFor(len(live)))

	for i := range rounds {
		n.checkTag("r", fmt.Sprint("t", i), "x")
	}
}

// Servers can be replaced back to back, without waiting for a push or an election in between.
func TestRollingReplacementWithoutPause(t *testing.T) {
	withSeeds(t, 6, func(t *testing.T, n *fakeNetwork) {
		live := n.startServers(3)
		live[0].mustPush("x")
		if n.intn(2) == 0 { // add a spare, so that each replacement joins before an old server stops
			live = append(live, n.add("spare", ""))
			live[3].start()
			n.waitReady(live[3])
		}

		for i := range 8 {
			old := n.intn(len(live))
			live[old].crash()
			live[old] = n.add(fmt.Sprint("new", i), "")
			live[old].start()
			n.waitReady(live[old])
		}

		n.waitForVoters(30*time.Second, 3)
		n.checkTag("r", "t", "x")
	})
}

func TestServerStaysReadyAndWarnsIfPeerIsDown(t *testing.T) {
	withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		all[0].crash()
		if err := all[1].catalog.CanLose("b"); err == nil {
			t.Error("server b is reported as safe to stop just after server a crashed; want an error")
		}

		time.Sleep(time.Minute)
		for _, f := range all[1:] {
			if s := f.catalog.Status(); f.catalog.Ready() != nil || !strings.Contains(s.Problem, "one more server") {
				t.Errorf("server %s with a peer down: Ready() = %v, Status() = %+v; want it ready with a warning",
					f.id, f.catalog.Ready(), s)
			}
		}

		all[1].stop()
		all[1].start()
		n.waitReady(all[1]) // the server must not wait for a voter change, because there is no spare to promote

		all[0].start()
		n.waitReady(all[0])
		n.waitFor(10*time.Second, "the warning to clear on all servers", func() bool {
			return !slices.ContainsFunc(all, func(f *fakeNode) bool { return f.catalog.Status().Problem != "" })
		})
	})
}

func TestDrainKeepsSecondServerVotingToPreserveQuorum(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		first := n.nodes[n.leaderStatus().Leader]
		first.drain()
		n.waitFor(10*time.Second, "the draining leader to step down", func() bool {
			leader := n.leaderStatus().Leader
			return leader != "" && leader != first.id
		})
		n.waitFor(10*time.Second, "CanLose to allow the first server to stop", func() bool {
			return first.catalog.CanLose(first.id) == nil
		})

		second := all[slices.IndexFunc(all, func(f *fakeNode) bool { return f != first })]
		second.drain()
		time.Sleep(10 * time.Second)

		firstErr := first.catalog.CanLose(first.id)
		secondErr := second.catalog.CanLose(second.id)
		if secondErr == nil || second.catalog.Status().State != Voter {
			t.Errorf("quorum check returned %v for the first draining server and %v for the second; "+
				"want an error for the second server, which must remain a voter", firstErr, secondErr)
		}
	})
}
