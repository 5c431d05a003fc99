package catalog

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

const shortServerTimeout = 90 * time.Second

// startExpectingThree starts servers that all have Config.Expect set to 3, and returns them with the leader first.
func (n *fakeNetwork) startExpectingThree(servers int) []*fakeNode {
	n.t.Helper()
	all := n.addJoiningServers(servers)
	for _, f := range all {
		f.serverTimeout = shortServerTimeout
		f.start()
	}
	n.waitReady(all...)
	n.waitForVoters(40*time.Second, votersFor(servers))

	i := slices.Index(all, n.nodes[n.leaderStatus().Leader])
	all[0], all[i] = all[i], all[0]
	return all
}

// leave drains and stops the node, and waits until the leader has had time to react.
func (f *fakeNode) leave() {
	f.drain()
	time.Sleep(10 * time.Second)
	f.stop()
	time.Sleep(15 * time.Second)
}

// checkQuorumWithoutLeader replaces the running leader with an absent server, and checks that writes resume.
func (n *fakeNetwork) checkQuorumWithoutLeader(absent *fakeNode) {
	n.t.Helper()
	n.nodes[n.leaderStatus().Leader].crash()
	absent.start()
	n.waitFor(time.Minute, "writes to resume", func() bool { return absent.set("k", "v") == nil })
}

func TestAbsentVoterRestoresQuorum(t *testing.T) {
	for name, remove := range map[string]func(all []*fakeNode) *fakeNode{
		"drained follower": func(all []*fakeNode) *fakeNode {
			all[1].leave()
			return all[1]
		},
		"drained leader": func(all []*fakeNode) *fakeNode {
			all[0].leave()
			return all[0]
		},
		"long absence": func(all []*fakeNode) *fakeNode {
			all[1].crash()
			time.Sleep(shortServerTimeout + 10*time.Second)
			return all[1]
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSeeds(t, 4, func(t *testing.T, n *fakeNetwork) {
				n.checkQuorumWithoutLeader(remove(n.startExpectingThree(3)))
			})
		})
	}
}

// A dead spare is still in the Raft configuration, but cannot replace a voter.
func TestAbsentVoterKeptDespiteDeadSpare(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(4)
		isVoter := func(f *fakeNode) bool { return hasVoter(n.leaderStatus(), f.id) }
		spare := all[slices.IndexFunc(all, func(f *fakeNode) bool { return !isVoter(f) })]
		voter := all[1+slices.IndexFunc(all[1:], isVoter)]

		spare.crash()
		time.Sleep(10 * time.Second)
		voter.leave()
		n.checkQuorumWithoutLeader(voter)
	})
}

func TestDrainingVoterAddsNoFailureTolerance(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		all[1].drain()
		time.Sleep(15 * time.Second)

		for _, f := range all {
			s := f.catalog.Status()
			if len(s.Voters) != 3 || s.FailureTolerance != 0 || !strings.Contains(s.Problem, "is drained") {
				t.Errorf("Status() on %s = %+v; want 3 voters, no failure tolerance and a drain warning", f.id, s)
			}
		}
	})
}

// Only the metric counts a departed voter, so that the alert about the quorum fires.
func TestDepartedVoterIsReportedAsRemoved(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		agent := n.addAgent("agent")
		agent.start()
		departed := all[2]
		departed.leave()

		for _, f := range []*fakeNode{all[0], all[1], agent} {
			s := f.catalog.Status()
			if servers := f.catalog.Servers(); len(servers) != 2 || len(s.Voters) != 2 || hasVoter(s, departed.id) {
				t.Errorf("on %s, Servers() = %v and voters = %+v; want both without %s",
					f.id, servers, s.Voters, departed.id)
			}
			if want := "add servers, or lower catalog.expect"; !f.agent && !strings.Contains(s.Problem, want) {
				t.Errorf("problem on %s = %q; want it to contain %q", f.id, s.Problem, want)
			}

			metrics := gatherMetrics(t, f.catalog.Collector())
			voters, tolerance := metrics["p2pd_catalog_voters"], metrics["p2pd_catalog_failure_tolerance"]
			if voters != 3 || tolerance != 0 {
				t.Errorf("metrics on %s report %v voters and tolerance %v; want 3 and 0", f.id, voters, tolerance)
			}
		}

		departed.start()
		n.waitReady(departed)
		n.waitForVoters(10*time.Second, 3)
	})
}

// A returning server becomes ready when the other voters count it again. Until then, its error identifies one of them.
func TestDepartedVoterIsReadyOnceListed(t *testing.T) {
	withSeeds(t, 4, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		leader, follower, departed := all[0], all[1], all[2]
		departed.leave()

		// Start the server when the follower's next poll is furthest away.
		n.waitFor(time.Minute, "the follower to poll the leader", func() bool {
			return time.Since(follower.catalog.members.repliedAt(leader.id)) <= 50*time.Millisecond
		})
		departed.start()

		n.waitFor(time.Minute, "Ready to identify the follower", func() bool {
			return strings.Contains(fmt.Sprint(departed.catalog.Ready()), "server "+follower.id+" has not noticed")
		})
		n.waitReady(departed)
		if got := follower.catalog.Servers(); len(got) != 3 {
			t.Errorf("Servers() on %s = %v after %s became ready; want all 3", follower.id, got, departed.id)
		}
	})
}

func TestDepartedVoterIsReadyWithoutFollower(t *testing.T) {
	for name, disable := range map[string]func(*fakeNode){"down": (*fakeNode).crash, "draining": (*fakeNode).drain} {
		t.Run(name, func(t *testing.T) {
			withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
				all := n.startExpectingThree(3)
				all[2].leave()

				disable(all[1])
				all[2].start()
				n.waitReady(all[2])
			})
		})
	}
}

func TestDepartedVoterStaysHiddenAfterElection(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		all[2].leave()

		transfer := configChange{transferLeadership, all[1].replicaName(), all[1].id}
		must(t, all[0].catalog.local.current().reconfigure(t.Context(), transfer))
		for range 150 {
			time.Sleep(100 * time.Millisecond)
			for _, f := range all[:2] {
				if got := f.catalog.Servers(); len(got) != 2 {
					t.Fatalf("Servers() on %s = %v; want the 2 running servers", f.id, got)
				}
			}
		}
		if got := n.leaderStatus().Leader; got != all[1].id {
			t.Errorf("leader = %q; want %s", got, all[1].id)
		}
	})
}

// Without a quorum, the operator needs to know that starting the departed voter would help.
func TestDepartedVoterIsListedWithoutQuorum(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		all[2].leave()
		all[0].crash()
		time.Sleep(20 * time.Second)

		if s := all[1].catalog.Status(); s.State != NoQuorum || len(s.Voters) != 3 {
			t.Errorf("Status() = %+v; want no quorum and 3 voters", s)
		}
	})
}

// Forged gossip cannot hide a voter, even during a brief interruption. Otherwise, an agent could reduce the number of
// replicas that a push requires (P12).
func TestVotersStayListedDespiteForgedGossip(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		n.mu.Lock()
		n.forgedState = member.Left
		n.mu.Unlock()

		n.split([]string{all[0].id}, []string{all[2].id})
		defer time.AfterFunc(2*time.Second, n.heal).Stop()
		for range 150 {
			time.Sleep(100 * time.Millisecond)
			for _, f := range all {
				if servers, voters := f.catalog.Servers(), f.catalog.Status().Voters; len(servers)+len(voters) != 6 {
					t.Fatalf("on %s, Servers() = %v and voters = %+v; want 3 of each", f.id, servers, voters)
				}
			}
		}
	})
}

func TestDepartedVoterRemovedWhenExpectIsLowered(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		all[2].leave()

		for _, f := range all[:2] {
			f.stop()
			f.expect = 2
			f.start()
		}
		n.waitFor(time.Minute, "the departed voter to be removed", func() bool {
			return gatherMetrics(t, all[0].catalog.Collector())["p2pd_catalog_voters"] == 2
		})
	})
}

// After each change to the farm, the three running servers are the voters and no write is lost.
func TestVotersRecoverAfterDeparture(t *testing.T) {
	for name, tc := range map[string]struct {
		servers int
		change  func(n *fakeNetwork, all []*fakeNode)
	}{
		"return with an empty disk": {3, func(_ *fakeNetwork, all []*fakeNode) {
			all[2].leave()
			all[2].wipe()
			all[2].start()
		}},
		"two replaced together": {3, func(n *fakeNetwork, all []*fakeNode) {
			all[2].leave()
			x, y := n.add("x", ""), n.add("y", "")
			x.start()
			y.start()
			n.waitReady(x, y)
			all[0].leave()
		}},
		"five shrink to three": {5, func(_ *fakeNetwork, all []*fakeNode) {
			all[0].leave()
			all[1].leave()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withSeeds(t, 4, func(t *testing.T, n *fakeNetwork) {
				all := n.startExpectingThree(tc.servers)
				all[0].mustPush("x")

				tc.change(n, all)
				n.waitForVoters(30*time.Second, 3)
				n.checkTag("r", "t", "x")
			})
		})
	}
}

// A former server that now runs as an agent must not count for replication again when the servers restart.
func TestDepartedVoterMayRunAsAgent(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		for _, f := range all {
			f.stop()
		}
		all[2].wipe()
		all[2].agent = true
		for _, f := range all {
			f.start()
		}

		n.waitFor(30*time.Second, "the agent to be omitted from the servers", func() bool {
			return len(all[0].catalog.Servers()) == 2
		})
	})
}

// Servers drain, crash and restart at random. Writes must succeed whenever two of the three have been running for a
// minute.
func TestAnyTwoOfThreeVotersAcceptWrites(t *testing.T) {
	withSeeds(t, 8, func(t *testing.T, n *fakeNetwork) {
		all := n.startExpectingThree(3)
		var steps, keys []string
		for i := range 12 {
			f := all[n.intn(len(all))]
			switch {
			case n.running(f.id) == nil:
				steps = append(steps, "start "+f.id)
				f.start()
			case n.intn(2) == 0:
				steps = append(steps, "crash "+f.id)
				f.crash()
			default:
				steps = append(steps, "drain and stop "+f.id)
				f.leave()
			}

			pause := []time.Duration{time.Second, time.Minute, shortServerTimeout + 10*time.Second}[n.intn(3)]
			steps = append(steps, "wait "+pause.String())
			time.Sleep(pause)

			settled := slices.DeleteFunc(slices.Clone(all), func(f *fakeNode) bool {
				return n.running(f.id) == nil || time.Since(f.started) < time.Minute
			})
			if len(settled) < 2 || pause < time.Minute {
				continue
			}

			keys = append(keys, fmt.Sprint("k", i))
			if err := settled[0].set(keys[len(keys)-1], "v"); err != nil {
				t.Fatalf("write after %q = %v; want nil\n%s", steps, err, n.dump())
			}
			for _, key := range keys {
				if got, err := settled[1].catalog.Setting(t.Context(), key, false); string(got) != "v" {
					t.Fatalf("Setting(%s) after %q = %q, %v; want \"v\"", key, steps, got, err)
				}
			}
		}
	})
}
