package catalog

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// ready waits until the nodes are ready.
func (n *fakeNetwork) ready(nodes ...*fakeNode) {
	n.t.Helper()
	for _, f := range nodes {
		n.until(time.Minute, f.id+" is ready", func() bool { return f.catalog.Ready() == nil })
	}
}

// startServers starts a farm, and waits until it has all its voters.
func (n *fakeNetwork) startServers(servers int) []*fakeNode {
	n.t.Helper()
	all := n.farmOf(servers)
	for _, f := range all {
		f.start()
	}
	n.ready(all...)
	n.votersAre(40*time.Second, votersFor(servers))
	return all
}

// P13. A lost quorum would never come back, because no stopped server does.
func TestEveryServerIsReplacedAsSoonAsTheLastNewOneIsReady(t *testing.T) {
	for how, stop := range map[string]func(f *fakeNode){
		"SIGTERM": func(f *fakeNode) {
			f.catalog.StepDown()
			f.end()
		},
		"kill": (*fakeNode).crash,
		"drain": func(f *fakeNode) {
			f.drain()
			f.net.until(10*time.Second, "the end of the drain", func() bool { return f.catalog.CanLose(f.id) == nil })
			f.crash()
		},
	} {
		for _, newFirst := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/newFirst=%v", how, newFirst), func(t *testing.T) {
				seeds(t, 4, func(t *testing.T, n *fakeNetwork) { replaceAll(t, n, stop, newFirst) })
			})
		}
	}
}

// replaceAll replaces all servers of a farm, and checks that no write is lost.
func replaceAll(t *testing.T, n *fakeNetwork, stop func(*fakeNode), newFirst bool) {
	live := n.equals([]int{3, 3, 3, 4, 5}[n.intn(5)])
	for _, f := range live {
		f.start()
	}
	n.ready(live...)
	rounds := len(live) + 1
	for i := range rounds {
		if err := live[n.intn(len(live))].push("r", fmt.Sprint("t", i), "x"); err != nil {
			t.Fatalf("push after %d replacements = %v\n%s", i, err, n.dump())
		}
		next := n.add(fmt.Sprint("new", n.intn(10), i), "")
		if !newFirst {
			stop(live[0])
		}
		next.start()
		n.ready(next)
		if newFirst {
			stop(live[0])
			n.until(30*time.Second, "a leader", func() bool {
				_, err := next.catalog.Index(t.Context())
				return err == nil
			})
		}
		live = append(live[1:], next)
	}
	n.until(30*time.Second, "only live servers in the list", func() bool {
		return len(live) > 3 || !slices.ContainsFunc(live[0].catalog.Servers(), func(id string) bool {
			return n.running(id) == nil
		})
	})
	n.votersAre(30*time.Second, votersFor(len(live)))
	for i := range rounds {
		n.reads("r", fmt.Sprint("t", i), "x")
	}
}

// No push or election comes between the replacements here.
func TestNoPauseIsNeededBetweenTwoReplacements(t *testing.T) {
	seeds(t, 6, func(t *testing.T, n *fakeNetwork) {
		live := n.startServers(3)
		live[0].mustPush("x")
		if n.intn(2) == 0 { // new servers come before old ones go
			live = append(live, n.add("spare", ""))
			live[3].start()
			n.ready(live[3])
		}
		for i := range 8 {
			old := n.intn(len(live))
			live[old].crash()
			live[old] = n.add(fmt.Sprint("new", i), "")
			live[old].start()
			n.ready(live[old])
		}
		n.votersAre(30*time.Second, 3)
		n.reads("r", "t", "x")
	})
}

func TestAServerStaysReadyAndWarnsWhileAnotherIsDown(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		all[0].crash()
		if err := all[1].catalog.CanLose("b"); err == nil {
			t.Error("CanLose a moment after the loss of another server = nil; want an error")
		}
		time.Sleep(time.Minute)
		for _, f := range all[1:] {
			if s := f.catalog.Status(); f.catalog.Ready() != nil || !strings.Contains(s.Problem, "one more server") {
				t.Errorf("%s: Ready() = %v, Status() = %+v; want nil, and a warning", f.id, f.catalog.Ready(), s)
			}
		}
		all[1].end()
		all[1].start()
		n.ready(all[1]) // no change of the voters could help
		all[0].start()
		n.ready(all[0])
		n.until(10*time.Second, "no warning", func() bool {
			return !slices.ContainsFunc(all, func(f *fakeNode) bool { return f.catalog.Status().Problem != "" })
		})
	})
}

func TestOnlyOneOfThreeServersCanDrain(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		first := n.nodes[n.leaderStatus().Leader]
		first.drain()
		n.until(10*time.Second, "the leader without a vote", func() bool {
			return first.catalog.Status().State == NonVoter
		})
		second := all[slices.IndexFunc(all, func(f *fakeNode) bool { return f != first })]
		second.drain()
		time.Sleep(10 * time.Second)
		if one, two := first.catalog.CanLose(first.id), second.catalog.CanLose(second.id); two == nil ||
			second.catalog.Status().State != Voter {
			t.Errorf("CanLose = %v for the first server, and %v for the second; "+
				"want an error for the second, which keeps its vote", one, two)
		}
	})
}
