package catalog

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// The leader moves toward the target number of voters one change at a time, and never in a way that loses the quorum.
func TestPlanVoterChanges(t *testing.T) {
	voterIn := func(zone, node string) replicaStatus {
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
	unresponsive := func(s replicaStatus) replicaStatus { s.unresponsive = true; return s }
	leaving := func(s replicaStatus) replicaStatus { s.leaving = true; return s }
	spare := func(s replicaStatus) replicaStatus { s.voter = false; return s }
	behind := func(s replicaStatus) replicaStatus { s.caughtUp = false; return spare(s) }

	a := voterIn("", "a")
	b := voterIn("", "b")
	c := voterIn("", "c")
	d := voterIn("", "d")
	e := voterIn("", "e")
	f := voterIn("", "f")

	type servers = []replicaStatus
	for name, row := range map[string]struct {
		servers servers
		want    configChange
	}{
		"single server":                      {servers{a}, configChange{}},
		"second server lagging":              {servers{a, behind(b)}, configChange{}},
		"second server caught up":            {servers{a, spare(b)}, promote.of(b)},
		"fourth server stays non-voter":      {servers{a, b, c, spare(d)}, configChange{}},
		"fifth server joins":                 {servers{a, b, c, spare(d), spare(e)}, promote.of(d)},
		"one of two spares unresponsive":     {servers{a, b, c, unresponsive(spare(d)), spare(e)}, configChange{}},
		"sixth server stays non-voter":       {servers{a, b, c, d, e, spare(f)}, configChange{}},
		"failed voter removed first":         {servers{a, b, gone(c), spare(d)}, remove.of(c)},
		"replacement promoted":               {servers{a, b, spare(d)}, promote.of(d)},
		"failed voter kept without spare":    {servers{a, b, gone(c)}, configChange{}},
		"departed voter removed":             {servers{a, b, obsolete(c)}, remove.of(c)},
		"two of five voters failed":          {servers{a, b, c, gone(d), gone(e)}, demote.of(d)},
		"no change without quorum":           {servers{a, gone(b), gone(c), spare(d)}, configChange{}},
		"unresponsive voter delays demotion": {servers{a, b, unresponsive(c), d}, configChange{}},
		"surplus voter demoted":              {servers{a, b, c, d}, demote.of(d)},
		"draining leader steps down":         {servers{leaving(a), b, c}, transferLeadership.of(b)},
		"spare promoted before drain":        {servers{a, leaving(b), c, spare(d)}, promote.of(d)},
		"draining voter demoted":             {servers{a, leaving(b), c}, demote.of(b)},
		"drain would lose quorum":            {servers{a, leaving(b), leaving(c)}, configChange{}},
		"spare promoted in zone without voters": {
			servers{voterIn("x", "a"), voterIn("x", "b"), voterIn("x", "c"), spare(voterIn("y", "d"))}, promote.of(d),
		},
		"voter demoted in largest zone": {
			servers{voterIn("x", "a"), voterIn("x", "b"), voterIn("x", "c"), voterIn("y", "d")}, demote.of(c),
		},
		"zones already balanced": {
			servers{voterIn("x", "a"), voterIn("x", "b"), spare(voterIn("x", "c")), voterIn("y", "d")}, configChange{},
		},
	} {
		if got := plan(row.servers, 2); got != row.want {
			t.Errorf("%s: planned voter change = %v; want %v", name, got, row.want)
		}
	}

	for name, row := range map[string]struct {
		servers servers
		want    configChange
	}{
		"departed voter kept":           {servers{a, b, obsolete(c)}, configChange{}},
		"draining voter kept":           {servers{a, leaving(b), c}, configChange{}},
		"dead spare replaces no voter":  {servers{a, b, obsolete(c), gone(spare(d))}, configChange{}},
		"departed spare removed":        {servers{a, b, obsolete(c), obsolete(spare(d))}, remove.of(spare(d))},
		"spare replaces departed voter": {servers{a, b, obsolete(c), spare(d)}, remove.of(c)},
		"spare replaces draining voter": {servers{a, leaving(b), c, spare(d)}, promote.of(d)},
		"draining leader steps down":    {servers{leaving(a), b, c}, transferLeadership.of(b)},
		"fourth voter demoted":          {servers{a, leaving(b), c, d}, demote.of(b)},
		"fourth voter removed":          {servers{a, b, c, obsolete(d)}, remove.of(d)},
	} {
		if got := plan(row.servers, 3); got != row.want {
			t.Errorf("%s: planned voter change with 3 expected servers = %v; want %v", name, got, row.want)
		}
	}
}

func TestVoterReplacedWithinTenSecondsOfCrash(t *testing.T) {
	withSeeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(6 + n.intn(3))
		w := n.startWriters()
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		for range 2 { // the crashed voter may be the leader
			voters := all[0].voterNodes()
			gone := n.nodes[voters[n.intn(len(voters))]]
			start := time.Now()
			gone.crash()
			n.waitFor(10*time.Second-time.Since(start), "the crashed voter to be replaced", func() bool {
				s := n.leaderStatus()
				return len(s.Voters) == 5 && s.FailureTolerance == 2 && !hasVoter(s, gone.id)
			})

			gone.start()
			time.Sleep(10 * time.Second)
		}

		w.checkSingleCatalog()
	})
}

// voterNodes returns the node IDs of the voters, as reported by the leader.
func (f *fakeNode) voterNodes() []string {
	var nodes []string
	for _, v := range f.net.leaderStatus().Voters {
		nodes = append(nodes, v.Node)
	}
	return nodes
}

// leaderStatus returns the status of the leader with the highest term, or the zero Status if there is no leader.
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

func TestVotersSpreadAcrossZones(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		for i, zone := range []string{"x", "x", "x", "x", "y", "z"} {
			n.add(fmt.Sprintf("n%d", i), zone).start()
			time.Sleep(5 * time.Second)
		}

		n.waitFor(3*time.Minute, "each zone to have a voter", func() bool {
			zones := map[string]int{}
			s := n.leaderStatus()
			for _, v := range s.Voters {
				zones[v.Zone]++
			}
			return len(s.Voters) == 5 && zones["y"] == 1 && zones["z"] == 1
		})
	})
}

func TestWritesAreVisibleOnEveryNode(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(8)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		for _, f := range all {
			if err := f.set("k", f.id); err != nil {
				t.Fatalf("write on %s = %v; want nil", f.id, err)
			}
			for _, g := range all {
				if got, err := g.catalog.Setting(t.Context(), "k", false); err != nil || string(got) != f.id {
					t.Errorf("Setting() on %s = %q, %v; want %q", g.id, got, err, f.id)
				}
			}

			missing := oci.FromBytes(oci.SHA256, []byte("x"))
			r, err := f.catalog.Apply(t.Context(), "", PutTag{Repository: "r", Tag: "t", Digest: missing})
			if err != nil || !errors.Is(r.Err, oci.ErrNotFound) {
				t.Errorf("PutTag(unknown manifest) on %s = %v, %v; want %v",
					f.id, r.Err, err, oci.ErrNotFound)
			}
		}
	})
}

func TestOutageFailsRequestsWithinTwoSeconds(t *testing.T) {
	withSeeds(t, 8, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(5)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		n.split([]string{"a", "b"}, []string{"c"}, []string{"d", "e"})
		for range 5 {
			for _, f := range all {
				start := time.Now()
				_, err := f.catalog.Apply(t.Context(), "", SetSetting{Key: "k", Value: []byte("v")})
				if took := time.Since(start); !errors.Is(err, ErrNoQuorum) || took > 2*time.Second {
					t.Errorf("write on %s = %v after %v; want %v within 2s", f.id, err, took, ErrNoQuorum)
				}

				start = time.Now()
				_, err = f.catalog.Setting(t.Context(), "k", false)
				if took := time.Since(start); !errors.Is(err, ErrNoQuorum) || took > 2*time.Second {
					t.Errorf("read on %s = %v after %v; want %v within 2s", f.id, err, took, ErrNoQuorum)
				}

				if _, err := f.catalog.Setting(t.Context(), "k", true); err != nil {
					t.Errorf("stale read on %s = %v; want nil", f.id, err)
				}
			}
		}

		n.heal()
		n.waitFor(15*time.Second, "writes to resume", func() bool { return all[0].set("k", "w") == nil })
	})
}

// The leader sends fewer heartbeats while latency is low. Followers keep the default heartbeat timeout.
func TestLeaderSlowsHeartbeatsAtLowLatency(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.startFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		slowed := func(f *fakeNode) bool {
			return f.catalog.local.current().raft.ReloadableConfig().HeartbeatTimeout > Default().Heartbeat
		}

		n.waitFor(time.Minute, "the leader to reduce its heartbeat rate", func() bool { return slowed(leader) })
		for _, id := range leader.voterNodes() {
			if id != leader.id && slowed(n.nodes[id]) {
				t.Errorf("follower %s increased its heartbeat timeout; want the default", id)
			}
		}

		leader.catalog.deps.Latency.Observe(100 * time.Millisecond)
		n.waitFor(time.Second, "the leader to restore its heartbeat rate", func() bool { return !slowed(leader) })
	})
}

// Voters that were replaced while offline must not elect a leader among themselves, because they have missed all later
// changes, including revocations.
func TestFormerVotersCannotElectLeader(t *testing.T) {
	withSeeds(t, 4, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(8)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		former := all[0].voterNodes()[:3] // a majority of the original voters
		for _, id := range former {
			n.nodes[id].crash()
			n.waitFor(time.Minute, "the crashed voter to be replaced", func() bool {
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
				t.Fatalf("former voters %v elected %s; want no leader", former, s.Leader)
			}
		}
	})
}

func TestCrashedServerStaysListedUntilReplaced(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(4)
		leader := n.nodes[n.leaderStatus().Leader]
		spare := all[slices.IndexFunc(all, func(f *fakeNode) bool { return !hasVoter(n.leaderStatus(), f.id) })]

		spare.crash()
		time.Sleep(time.Minute)
		if got := leader.catalog.Servers(); len(got) != 4 {
			t.Errorf("Servers() with one server down = %v; want all four servers", got)
		}

		n.add("new", "").start()
		n.waitFor(5*time.Second, "the new server to replace the crashed server", func() bool {
			servers := leader.catalog.Servers()
			return slices.Contains(servers, "new") && !slices.Contains(servers, spare.id)
		})

		spare.start()
		n.waitReady(spare)
	})
}

// Forged member states in gossip cannot make a server lose its vote or its replica (P12).
func TestVotersIgnoreForgedGossip(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		before := n.leaderStatus()
		names := map[string]string{}
		for _, f := range all {
			names[f.id] = f.replicaName()
		}

		for _, forged := range []member.State{member.Draining, member.Gone, member.Left} {
			n.mu.Lock()
			n.forgedState = forged
			n.mu.Unlock()

			time.Sleep(time.Minute)
			for _, f := range all {
				if s := f.catalog.Status(); s.State != Voter || s.Catalog != before.Catalog || s.Term != before.Term {
					t.Errorf("with forged gossip state %s, Status() on %s = %+v; want no change", forged, f.id, s)
				}
				if got, want := f.replicaName(), names[f.id]; got != want {
					t.Errorf("with forged gossip state %s, replica name on %s = %s; want %s", forged, f.id, got, want)
				}
			}
		}
	})
}

// If a follower's log is up to date but Raft has missed a configuration entry, the leader sends the configuration
// again. The test simulates the missed entry by replacing it with a no-op in the follower's log.
func TestVotersReapplyMissedConfiguration(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		leader := all[0]
		follower := all[1]
		leader.fill()
		configuration := func(f *fakeNode) string { return configurationOf(f.catalog.local.current().wireServers()) }
		want := configuration(leader)

		follower.crash()
		eraseLastConfiguration(t, follower)
		follower.start()
		n.waitFor(time.Second, "the follower's replica to start", func() bool {
			return follower.catalog.local.current() != nil
		})
		if got := configuration(follower); got == want {
			t.Fatalf("follower's configuration after erasing the entry = %q; want an earlier configuration", got)
		}

		n.waitFor(time.Minute, "the follower to have the leader's configuration", func() bool {
			return configuration(follower) == want
		})
	})
}

// eraseLastConfiguration replaces the last configuration entry in a stopped server's log with a no-op.
func eraseLastConfiguration(t *testing.T, f *fakeNode) {
	t.Helper()
	store := openTestLog(t, filepath.Join(f.dir(), logFile))
	index, err := store.LastIndex()
	must(t, err)

	var entry raft.Log
	for ; entry.Type != raft.LogConfiguration; index-- {
		must(t, store.GetLog(index, &entry))
	}

	must(t, store.StoreLog(&raft.Log{Index: entry.Index, Term: entry.Term, Type: raft.LogNoop}))
	must(t, store.Close())
}
