package catalog

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestThePlanKeepsTheNumberOfVotersAndTheirQuorum(t *testing.T) {
	in := func(zone, node string) replicaStatus {
		return replicaStatus{
			name:     node,
			node:     node,
			zone:     zone,
			voter:    true,
			caughtUp: true,
			stable:   true,
			self:     node == "a",
		}
	}
	gone := func(s replicaStatus) replicaStatus { s.gone, s.unresponsive = true, true; return s }
	obsolete := func(s replicaStatus) replicaStatus { s.obsolete = true; return gone(s) }
	silent := func(s replicaStatus) replicaStatus { s.unresponsive = true; return s }
	leaving := func(s replicaStatus) replicaStatus { s.leaving = true; return s }
	spare := func(s replicaStatus) replicaStatus { s.voter = false; return s }
	behind := func(s replicaStatus) replicaStatus { s.caughtUp = false; return spare(s) }
	a := in("", "a")
	b := in("", "b")
	c := in("", "c")
	d := in("", "d")
	e := in("", "e")
	f := in("", "f")
	type servers = []replicaStatus
	for name, row := range map[string]struct {
		servers servers
		want    configChange
	}{
		"alone":                                   {servers{a}, configChange{}},
		"a second server catches up":              {servers{a, behind(b)}, configChange{}},
		"it has caught up":                        {servers{a, spare(b)}, promote.of(b)},
		"the fourth of four does not vote":        {servers{a, b, c, spare(d)}, configChange{}},
		"a fifth":                                 {servers{a, b, c, spare(d), spare(e)}, promote.of(d)},
		"a fifth while the fourth is silent":      {servers{a, b, c, silent(spare(d)), spare(e)}, configChange{}},
		"a sixth":                                 {servers{a, b, c, d, e, spare(f)}, configChange{}},
		"a lost voter goes before its successor":  {servers{a, b, gone(c), spare(d)}, remove.of(c)},
		"the successor":                           {servers{a, b, spare(d)}, promote.of(d)},
		"a lost voter without a successor stays":  {servers{a, b, gone(c)}, configChange{}},
		"a voter has left":                        {servers{a, b, obsolete(c)}, remove.of(c)},
		"two of five are lost":                    {servers{a, b, c, gone(d), gone(e)}, demote.of(d)},
		"without a quorum nothing is done":        {servers{a, gone(b), gone(c), spare(d)}, configChange{}},
		"nobody is demoted while one is silent":   {servers{a, b, silent(c), d}, configChange{}},
		"a farm that shrank":                      {servers{a, b, c, d}, demote.of(d)},
		"the leader drains":                       {servers{leaving(a), b, c}, transferLeadership.of(b)},
		"a successor comes before a voter drains": {servers{a, leaving(b), c, spare(d)}, promote.of(d)},
		"a voter drains":                          {servers{a, leaving(b), c}, demote.of(b)},
		"the rest would be no quorum":             {servers{a, leaving(b), leaving(c)}, configChange{}},
		"a zone without voters": {
			servers{in("x", "a"), in("x", "b"), in("x", "c"), spare(in("y", "d"))}, promote.of(d),
		},
		"its voter has come": {
			servers{in("x", "a"), in("x", "b"), in("x", "c"), in("y", "d")}, demote.of(c),
		},
		"spread out": {
			servers{in("x", "a"), in("x", "b"), spare(in("x", "c")), in("y", "d")}, configChange{},
		},
	} {
		if got := plan(row.servers); got != row.want {
			t.Errorf("%s: plan = %v; want %v", name, got, row.want)
		}
	}
}

func TestAVoterThatIsGoneForGoodIsReplacedWithinTenSeconds(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(6 + n.intn(3))
		w := n.watch()
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		for range 2 { // one of them may be the leader
			voters := all[0].voterNodes()
			gone := n.nodes[voters[n.intn(len(voters))]]
			start := time.Now()
			gone.crash()
			n.until(10*time.Second-time.Since(start), "another voter", func() bool {
				s := n.leaderStatus()
				return len(s.Voters) == 5 && s.FailureTolerance == 2 && !hasVoter(s, gone.id)
			})
			gone.start()
			time.Sleep(10 * time.Second)
		}
		w.one()
	})
}

// voterNodes are the voters as the farm's leader has them.
func (f *fakeNode) voterNodes() []string {
	var nodes []string
	for _, v := range f.net.leaderStatus().Voters {
		nodes = append(nodes, v.Node)
	}
	return nodes
}

// leaderStatus is the status of the node that leads with a majority, or none.
func (n *fakeNetwork) leaderStatus() Status {
	var best Status
	for _, id := range n.ids() {
		if f := n.running(id); f != nil {
			if s := f.catalog.Status(); s.Leader == id && s.Term >= best.Term {
				best = s
			}
		}
	}
	return best
}

func hasVoter(s Status, node string) bool {
	for _, v := range s.Voters {
		if v.Node == node {
			return true
		}
	}
	return false
}

func TestVotersAreSpreadOverZones(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		for i, zone := range []string{"x", "x", "x", "x", "y", "z"} {
			n.add(fmt.Sprintf("n%d", i), zone).start()
			time.Sleep(5 * time.Second)
		}
		n.until(3*time.Minute, "a voter in each zone", func() bool {
			zones := map[string]int{}
			s := n.leaderStatus()
			for _, v := range s.Voters {
				zones[v.Zone]++
			}
			return len(s.Voters) == 5 && zones["y"] == 1 && zones["z"] == 1
		})
	})
}

func TestEveryNodeWritesAndReadsThroughTheLeader(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(8)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		for _, f := range all {
			if err := f.set("k", f.id); err != nil {
				t.Fatalf("write through %s = %v", f.id, err)
			}
			for _, g := range all {
				if got, err := g.catalog.Setting(t.Context(), "k", false); err != nil || string(got) != f.id {
					t.Errorf("Setting() on %s = %q, %v; want %q", g.id, got, err, f.id)
				}
			}
			missing := oci.FromBytes(oci.SHA256, []byte("x"))
			r, err := f.catalog.Apply(t.Context(), "", PutTag{Repository: "r", Tag: "t", Digest: missing})
			if err != nil || !errors.Is(r.Err, oci.ErrNotFound) {
				t.Errorf("PutTag of an unknown manifest through %s = %v, %v; want %v",
					f.id, r.Err, err, oci.ErrNotFound)
			}
		}
	})
}

func TestWithoutAQuorumWritesAndReadsFailWithinTwoSeconds(t *testing.T) {
	seeds(t, 8, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(5)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		n.split([]string{"a", "b"}, []string{"c"}, []string{"d", "e"})
		for range 5 {
			for _, f := range all {
				start := time.Now()
				_, err := f.catalog.Apply(t.Context(), "", SetSetting{Key: "k", Value: []byte("v")})
				if took := time.Since(start); !errors.Is(err, ErrNoQuorum) || took > 2*time.Second {
					t.Errorf("write through %s = %v after %v; want %v within 2s", f.id, err, took, ErrNoQuorum)
				}
				start = time.Now()
				_, err = f.catalog.Setting(t.Context(), "k", false)
				if took := time.Since(start); !errors.Is(err, ErrNoQuorum) || took > 2*time.Second {
					t.Errorf("read through %s = %v after %v; want %v within 2s", f.id, err, took, ErrNoQuorum)
				}
				if _, err := f.catalog.Setting(t.Context(), "k", true); err != nil {
					t.Errorf("stale read through %s = %v; want none", f.id, err)
				}
			}
		}
		n.heal()
		n.until(15*time.Second, "a write", func() bool { return all[0].set("k", "w") == nil })
	})
}

func TestOnlyTheLeaderOfACalmFarmSavesHeartbeats(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.runningFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		saves := func(f *fakeNode) bool {
			return f.catalog.local.current().raft.ReloadableConfig().HeartbeatTimeout > Default().Heartbeat
		}
		n.until(time.Minute, "fewer heartbeats", func() bool { return saves(leader) })
		for _, id := range leader.voterNodes() {
			if id != leader.id && saves(n.nodes[id]) {
				t.Errorf("the follower %s waits longer for its leader; want the usual timeout", id)
			}
		}
		leader.catalog.parts.Latency.Observe(100 * time.Millisecond)
		n.until(time.Second, "all heartbeats after a slow answer", func() bool { return !saves(leader) })
	})
}

// Such voters have missed all later changes, also revocations.
func TestFormerVotersThatWereOffElectNoLeaderAmongThemselves(t *testing.T) {
	seeds(t, 4, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(8)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		former := all[0].voterNodes()[:3] // a majority of the first voters
		for _, id := range former {
			n.nodes[id].crash()
			n.until(time.Minute, "another voter", func() bool {
				s := n.leaderStatus()
				return len(s.Voters) == 5 && s.FailureTolerance == 2 && !hasVoter(s, id)
			})
		}
		for _, f := range all {
			if n.running(f.id) != nil {
				f.crash()
			}
		}
		for _, id := range former {
			n.nodes[id].start()
		}
		for end := time.Now().Add(5 * time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			if s := n.leaderStatus(); s.Leader != "" {
				t.Fatalf("the former voters %v have elected %s; want no leader", former, s.Leader)
			}
		}
	})
}

func TestAServerThatIsGoneStaysInTheListUntilAnotherComes(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(4)
		leader := n.nodes[n.leaderStatus().Leader]
		spare := all[slices.IndexFunc(all, func(f *fakeNode) bool { return !hasVoter(n.leaderStatus(), f.id) })]
		spare.crash()
		time.Sleep(time.Minute)
		if got := leader.catalog.Servers(); len(got) != 4 {
			t.Errorf("Servers() during a reboot = %v; want all four", got)
		}
		n.add("new", "").start()
		n.until(5*time.Second, "the new server in the place of the old one", func() bool {
			servers := leader.catalog.Servers()
			return slices.Contains(servers, "new") && !slices.Contains(servers, spare.id)
		})
		spare.start()
		n.ready(spare)
	})
}

// P12.
func TestNoLieInGossipTakesAVoteOrAReplica(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		before := n.leaderStatus()
		for _, lie := range []member.State{member.Draining, member.Gone, member.Left} {
			n.mu.Lock()
			n.lie = lie
			n.mu.Unlock()
			time.Sleep(time.Minute)
			for _, f := range all {
				if s := f.catalog.Status(); s.State != Voter || s.Catalog != before.Catalog || s.Term != before.Term {
					t.Errorf("while all are called %s, %s has %+v; want no change", lie, f.id, s)
				}
			}
		}
	})
}
