package catalog

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestThePlanKeepsTheNumberOfVotersAndTheirQuorum(t *testing.T) {
	long := time.Unix(0, 0)
	voter := func(node, zone string) replicaStatus {
		return replicaStatus{name: "r" + node, node: node, zone: zone, voter: true, near: true, since: long}
	}
	gone := func(s replicaStatus) replicaStatus { s.gone, s.silent = true, true; return s }
	silent := func(s replicaStatus) replicaStatus { s.silent = true; return s }
	leaving := func(s replicaStatus) replicaStatus { s.leaving = true; return s }
	self := func(s replicaStatus) replicaStatus { s.self = true; return s }
	fresh := func(s replicaStatus) replicaStatus { s.voter = false; return s }
	could := func(node, zone string) candidate { return candidate{node, zone, long} }
	a, b, c, d, e := self(voter("a", "")), voter("b", ""), voter("c", ""), voter("d", ""), voter("e", "")
	for _, row := range []struct {
		name       string
		servers    []replicaStatus
		candidates []candidate
		members    int
		want       move
	}{
		{"alone", []replicaStatus{a}, nil, 1, move{}},
		{"a second member", []replicaStatus{a}, []candidate{could("b", "")}, 2, move{add, "", "b"}},
		{"it has caught up", []replicaStatus{a, fresh(b)}, nil, 2, move{promote, "rb", "b"}},
		{"the fourth of four keeps nothing", []replicaStatus{a, b, c}, []candidate{could("d", "")}, 4, move{}},
		{"a fifth", []replicaStatus{a, b, c}, []candidate{could("d", ""), could("e", "")}, 5, move{add, "", "d"}},
		{"one is gone and another can come", []replicaStatus{a, b, gone(c)}, []candidate{could("d", "")}, 3, move{add, "", "d"}},
		{"another has come", []replicaStatus{a, b, gone(c), d}, nil, 3, move{remove, "rc", "c"}},
		{"one is gone for good and nobody can come", []replicaStatus{a, b, gone(c)}, nil, 2, move{remove, "rc", "c"}},
		{"without quorum nothing is done", []replicaStatus{a, gone(b)}, []candidate{could("c", "")}, 2, move{}},
		{"nobody is sent away while another is only suspected", []replicaStatus{a, b, silent(c)}, nil, 2, move{}},
		{"a farm that shrank", []replicaStatus{a, b, c, d, e}, nil, 4, move{remove, "re", "e"}},
		{"the leader leaves", []replicaStatus{leaving(a), b, c, d}, nil, 3, move{handOver, "ra", "a"}},
		{"a voter leaves", []replicaStatus{a, leaving(b), c}, []candidate{could("d", "")}, 3, move{add, "", "d"}},
		{"zones", []replicaStatus{self(voter("a", "x")), voter("b", "x"), voter("c", "x")}, []candidate{could("d", "x"), could("e", "y")}, 5, move{add, "", "e"}},
		{"a zone without voters", []replicaStatus{self(voter("a", "x")), voter("b", "x"), voter("c", "x")}, []candidate{could("d", "y")}, 4, move{add, "", "d"}},
		{"its voter has come", []replicaStatus{self(voter("a", "x")), voter("b", "x"), voter("c", "x"), voter("d", "y")}, nil, 4, move{remove, "rc", "c"}},
		{"spread out", []replicaStatus{self(voter("a", "x")), voter("b", "x"), voter("d", "y")}, []candidate{could("c", "x")}, 4, move{}},
	} {
		got := plan(row.servers, row.candidates, row.members, func(candidate) bool { return true })
		if got != row.want {
			t.Errorf("%s: plan = %v; want %v", row.name, got, row.want)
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
				return len(s.Voters) == 5 && s.Tolerance == 2 && !hasVoter(s, gone.id)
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
				t.Errorf("PutTag of an unknown manifest through %s = %v, %v; want %v", f.id, r.Err, err, oci.ErrNotFound)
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
				return len(s.Voters) == 5 && s.Tolerance == 2 && !hasVoter(s, id)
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
