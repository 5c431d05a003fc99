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

func TestWithoutAQuorumABurstOfRequestsIsAnsweredAtOnce(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(7)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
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
						t.Errorf("%v after the loss Tag on %s = %v after %v; want %v within %v",
							began.Sub(lost), f.id, err, took, ErrNoQuorum, limit)
					}
				})
			}
			time.Sleep(100 * time.Millisecond)
		}
		wg.Wait()
		if n := waited.Load(); n > 4*5 { // on each of 4 nodes one at a time
			t.Errorf("%d requests looked for a leader within 8 s; want at most 20", n)
		}
		for _, f := range voters[:3] {
			f.start()
		}
		took := n.until(8*time.Second, "an answer on all nodes", func() bool {
			for _, f := range all {
				if _, ok, err := f.catalog.Tag(t.Context(), "r", "t", false); err != nil || !ok {
					return false
				}
			}
			return true
		})
		t.Logf("an answer everywhere %v after the quorum came back", took)
	})
}

// runningFarm starts a farm of seven nodes, waits until it has five voters, and pushes the tag r:t.
func (n *fakeNetwork) runningFarm() []*fakeNode {
	all := n.farmOf(7)
	for _, f := range all {
		f.start()
	}
	n.votersAre(40*time.Second, 5)
	if err := all[6].push("r", "t", "x"); err != nil {
		n.t.Fatal(err)
	}
	time.Sleep(5 * time.Second) // all nodes learn who votes
	return all
}

// P7: a failed read would be answered from a replica that may lag, although a quorum can be reached.
func TestRequestsWaitForTheElectionWhenTheLeaderIsLost(t *testing.T) {
	seeds(t, 8, func(t *testing.T, n *fakeNetwork) {
		all := n.runningFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		leader.crash()
		var wg sync.WaitGroup
		for range 10 {
			for _, f := range all {
				if f == leader {
					continue
				}
				wg.Go(func() {
					began := time.Now()
					_, ok, err := f.catalog.Tag(t.Context(), "r", "t", false)
					// Split votes can make an election longer.
					if took := time.Since(began); !ok && took < Default().Election {
						t.Errorf("Tag on %s during an election = %v after %v; want the tag", f.id, err, took)
					}
				})
			}
			time.Sleep(500 * time.Millisecond)
		}
		wg.Wait()
	})
}

func TestWithoutAQuorumTheVoterThatKnowsMostAnswers(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.runningFarm()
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
				t.Errorf("Tag on %s = %v; want %v", f.id, err, ErrNoQuorum)
			}
			if tag, _, err := f.catalog.Tag(t.Context(), "r", "t",
				true); tag.Digest != oci.FromBytes(oci.SHA256, []byte("new")) {
				t.Errorf("stale Tag on %s = %v, %v; want the last push", f.id, tag, err)
			}
			if state, seen := f.catalog.Status().State, f.catalog.LeaderSeen(); state != NoQuorum ||
				seen.Sub(lost).Abs() > time.Minute {
				t.Errorf("%s is in state %q, and saw a leader at %v; want %q and about %v",
					f.id, state, seen, NoQuorum, lost)
			}
		}
	})
}

func TestASlowFarmAnswersAllRequests(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.runningFarm()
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
		time.Sleep(5 * time.Second) // slow messages arrive before the test ends
	})
}

func TestTheLeaderIsAskedAlthoughAnOldListOfVotersLacksIt(t *testing.T) {
	c := &Catalog{members: &members{}}
	old := route{leader: "b", servers: []*catalogpb.Server{{Node: "a", Voter: true}}}
	if got := c.serversByProgress(old); !slices.Contains(got, "b") {
		t.Errorf("serversByProgress = %v; want the leader b, too", got)
	}
}

func TestARestartedVoterKnowsASettingThatIsOnlyInItsLog(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.runningFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		if _, err := leader.catalog.Apply(t.Context(), "", SetSetting{Key: "rights", Value: []byte("x")}); err != nil {
			t.Fatal(err)
		}
		leader.crash() // before it stores how far it has applied the log
		for _, f := range all {
			if f != leader {
				f.crash()
			}
		}
		leader.start()
		_, _ = leader.catalog.Setting(t.Context(), "rights", false) // finds no quorum
		set, other := leader.catalog.IsUnsetDuringOutage("rights"), leader.catalog.IsUnsetDuringOutage("other")
		if set || !other {
			t.Errorf("IsUnsetDuringOutage = %v for a setting, %v for a missing one; want false and true", set, other)
		}
	})
}

func TestANodeThatHasJustStartedWaitsUntilItKnowsTheVoters(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(4)
		for _, f := range all[:3] {
			f.start()
		}
		n.votersAre(90*time.Second, 3)
		late := all[3]
		late.start()
		n.until(time.Minute, "other members", func() bool { return len(late.catalog.members.liveServers()) > 0 })
		if _, err := late.catalog.Setting(t.Context(), "k", true); err != nil {
			t.Errorf("Setting from any voter = %v; want an answer", err)
		}
	})
}

// A node hears of a new leader only every few seconds. A push repeats a write after a call of Index.
func TestAfterOneReadWritesGoToTheNewLeader(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.runningFarm()
		n.running(all[0].catalog.Status().Leader).end()
		for _, f := range all {
			if n.running(f.id) == nil {
				continue
			}
			if _, err := f.catalog.Index(t.Context()); err != nil {
				t.Fatalf("Index on %s = %v", f.id, err)
			}
			if err := f.push("r", f.id, "x"); err != nil {
				t.Errorf("push on %s = %v; want nil", f.id, err)
			}
		}
	})
}
