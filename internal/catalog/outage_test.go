package catalog

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Without a quorum, reads fail within two seconds. Once a node has detected the outage, only one request at a time
// waits for a leader, and the other requests fail immediately.
func TestOutageFailsSimultaneousReadsQuickly(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(7)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)
		if err := all[6].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}

		var voters []*fakeNode
		for _, v := range all[0].catalog.Status().Voters {
			voters = append(voters, n.running(v.Node))
		}
		for _, f := range voters[:3] {
			f.crash()
		}
		lost := time.Now()

		const limit = 2 * time.Second
		var waited atomic.Int64
		var wg sync.WaitGroup
		for time.Since(lost) < 12*time.Second {
			for _, f := range all {
				if n.running(f.id) == nil {
					continue
				}

				wg.Go(func() {
					began := time.Now()
					_, _, err := f.catalog.Tag(t.Context(), "r", "t", false)
					took := time.Since(began)
					if took > 0 && began.Sub(lost) > 4*time.Second {
						waited.Add(1)
					}
					if took > limit ||
						err != nil && !errors.Is(err, ErrNoQuorum) || err == nil && began.Sub(lost) > 3*time.Second {
						t.Errorf("%v after quorum loss, a tag lookup on node %s returned %v in %v; want %v within %v",
							began.Sub(lost), f.id, err, took, ErrNoQuorum, limit)
					}
				})
			}
			time.Sleep(100 * time.Millisecond)
		}

		wg.Wait()
		if n := waited.Load(); n > 4*5 { // each of the 4 remaining nodes lets one request wait at a time
			t.Errorf("%d requests waited for a leader in 8s; want at most 20", n)
		}

		for _, f := range voters[:3] {
			f.start()
		}
		took := n.waitFor(8*time.Second, "reads to succeed on all nodes", func() bool {
			for _, f := range all {
				if _, ok, err := f.catalog.Tag(t.Context(), "r", "t", false); err != nil || !ok {
					return false
				}
			}
			return true
		})
		t.Logf("all nodes served reads %v after the voters restarted", took)
	})
}

// startFarm starts a farm of seven nodes, waits until it has five voters, and pushes the tag r:t.
func (n *fakeNetwork) startFarm() []*fakeNode {
	all := n.addServers(7)
	for _, f := range all {
		f.start()
	}
	n.waitForVoters(40*time.Second, 5)

	if err := all[6].push("r", "t", "x"); err != nil {
		n.t.Fatal(err)
	}
	time.Sleep(5 * time.Second) // let all nodes learn the list of voters
	return all
}

// Reads wait for an election instead of failing. Otherwise, callers would fall back to a possibly stale replica even
// though a quorum is reachable (P7).
func TestReadsWaitForElection(t *testing.T) {
	withSeeds(t, 8, func(t *testing.T, n *fakeNetwork) {
		all := n.startFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		leader.crash()

		var wg sync.WaitGroup
		var succeeded atomic.Bool
		for round := 0; round < 10 || !succeeded.Load() && round < 120; round++ {
			for _, f := range all {
				if f == leader {
					continue
				}

				wg.Go(func() {
					began := time.Now()
					_, ok, err := f.catalog.Tag(t.Context(), "r", "t", false)
					if ok {
						succeeded.Store(true)
					}

					// Split votes can make an election longer.
					if took := time.Since(began); !ok && took < Default().Election {
						t.Errorf("Tag on %s during an election = %v after %v; want the tag", f.id, err, took)
					}
				})
			}
			time.Sleep(500 * time.Millisecond)
		}
		wg.Wait()

		if !succeeded.Load() {
			t.Error("no Tag call succeeded within 1m of the leader's crash; want at least 1")
		}
	})
}

func TestOutageServesStaleReadsFromMostUpToDateVoter(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.startFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		followers := slices.DeleteFunc(leader.voterNodes(), func(id string) bool { return id == leader.id })

		behind := n.nodes[followers[0]]
		behind.crash()
		if err := leader.push("r", "t", "new"); err != nil {
			t.Fatal(err)
		}

		for _, id := range followers[1:] {
			n.nodes[id].crash()
		}
		lost := time.Now()
		time.Sleep(2 * time.Minute)
		behind.start()

		for _, f := range all {
			if n.running(f.id) == nil {
				continue
			}

			if _, _, err := f.catalog.Tag(t.Context(), "r", "t", false); !errors.Is(err, ErrNoQuorum) {
				t.Errorf("tag lookup on node %s without a quorum returned %v; want %v", f.id, err, ErrNoQuorum)
			}

			tag, _, err := f.catalog.Tag(t.Context(), "r", "t", true)
			if tag.Digest != oci.FromBytes(oci.SHA256, []byte("new")) {
				t.Errorf("node %s, stale reads allowed: Tag() = %v, %v; want the most recently pushed digest",
					f.id, tag, err)
			}

			state := f.catalog.Status().State
			seen := f.catalog.LeaderSeen()
			if state != NoQuorum || seen.Sub(lost).Abs() > time.Minute {
				t.Errorf("node %s is in state %q and last saw a leader at %v; want %q and a time within 1m of %v",
					f.id, state, seen, NoQuorum, lost)
			}
		}
	})
}

func TestReadsSucceedOnSlowNetwork(t *testing.T) {
	withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.startFarm()

		for delay := 100 * time.Millisecond; delay <= 600*time.Millisecond; delay += 100 * time.Millisecond {
			n.mu.Lock()
			n.delay = delay
			n.mu.Unlock()
			for _, f := range all {
				if _, ok, err := f.catalog.Tag(t.Context(), "r", "t", false); !ok {
					t.Errorf("Tag on %s with delays up to %v = %v; want the tag", f.id, delay, err)
				}
			}
		}

		n.mu.Lock()
		n.delay = time.Millisecond
		n.mu.Unlock()
		time.Sleep(5 * time.Second) // let delayed messages arrive before the test finishes
	})
}

// Requests are sent to the leader even if it is missing from an outdated list of voters.
func TestRoutingIncludesLeaderMissingFromVoterList(t *testing.T) {
	c := &Catalog{members: &members{}}
	old := route{leader: "b", servers: []*catalogpb.Server{{Node: "a", Voter: true}}}
	if got := c.serversByProgress(old); !slices.Contains(got, "b") {
		t.Errorf("servers to contact = %v; want the list to include leader b", got)
	}
}

func TestOutageFindsSettingInUnappliedLogEntries(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		if _, err := leader.catalog.Apply(t.Context(), "", SetSetting{Key: "rights", Value: []byte("x")}); err != nil {
			t.Fatal(err)
		}

		leader.crash() // crash before the applied index is saved
		for _, f := range all {
			if f != leader {
				f.crash()
			}
		}

		leader.start()
		_, _ = leader.catalog.Setting(t.Context(), "rights", false) // makes the node detect the outage
		set := leader.catalog.IsUnsetDuringOutage("rights")
		other := leader.catalog.IsUnsetDuringOutage("other")
		if set || !other {
			t.Errorf("during an outage, existing key is unset = %v, missing key is unset = %v; want false, true",
				set, other)
		}
	})
}

func TestReadsWaitForVoterDiscovery(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(4)
		for _, f := range all[:3] {
			f.start()
		}
		n.waitForVoters(90*time.Second, 3)

		late := all[3]
		late.start()
		n.waitFor(time.Minute, "the new node to discover a server", func() bool {
			return len(late.catalog.members.liveServers()) > 0
		})

		if _, err := late.catalog.Setting(t.Context(), "k", true); err != nil {
			t.Errorf("stale Setting() on a newly started node = %v; want nil", err)
		}
	})
}

// A read must make the node discover a new leader immediately, instead of at its next periodic poll. Pushes rely on
// this by reading the catalog index before they retry a failed write.
func TestWritesReachNewLeaderAfterRead(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.startFarm()
		n.running(all[0].catalog.Status().Leader).stop()

		for _, f := range all {
			if n.running(f.id) == nil {
				continue
			}

			if _, err := f.catalog.Index(t.Context()); err != nil {
				t.Fatalf("Index() on %s = %v; want nil", f.id, err)
			}
			if err := f.push("r", f.id, "x"); err != nil {
				t.Errorf("push on %s = %v; want nil", f.id, err)
			}
		}
	})
}

// Raft replays its log only once there is a leader, so a restarted server must apply its committed entries itself.
func TestOutageRestartAppliesCommittedEntries(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		survivor := all[0]
		survivor.mustPush("text")
		time.Sleep(time.Minute) // let the server save its applied index
		appliedIndex := func() uint64 { return survivor.catalog.local.current().machine.View().Index() }
		want := appliedIndex()

		for _, f := range all {
			f.crash()
		}
		survivor.start()
		n.waitFor(time.Second, "the replica to start", func() bool { return survivor.catalog.local.current() != nil })

		if got := appliedIndex(); got != want {
			t.Errorf("applied index after a restart without a quorum = %d; want %d", got, want)
		}
	})
}
