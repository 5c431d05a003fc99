package catalog

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// farmSeeds is the number of seeds for tests that crash, partition or restart nodes at random times.
const farmSeeds = 12

func TestBootstrapSingleNode(t *testing.T) {
	withSeeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		a := n.add("a", "")
		w := n.startWriters()

		a.start()
		n.waitFor(4*time.Second, "a write to succeed", func() bool { return a.set("k", "v") == nil })

		a.crash()
		a.start()
		n.waitFor(4*time.Second, "a write to succeed after the restart", func() bool { return a.set("k", "w") == nil })
		if s := a.catalog.Status(); s.State != Voter || s.Leader != "a" || s.FailureTolerance != 0 {
			t.Errorf("Status() = %+v; want a voter with leader a and failure tolerance 0", s)
		}

		w.checkSingleCatalog()
	})
}

// addServers adds servers named "a", "b" and so on, without starting them. The first server bootstraps the catalog.
func (n *fakeNetwork) addServers(count int) []*fakeNode {
	var all []*fakeNode
	for i := range count {
		all = append(all, n.add(string(rune('a'+i)), ""))
	}
	return all
}

// waitForVoters waits until every running node reports a leader and exactly want voters, all of which are running.
func (n *fakeNetwork) waitForVoters(limit time.Duration, want int) {
	n.t.Helper()
	n.waitFor(limit, fmt.Sprintf("%d voters", want), func() bool {
		for _, f := range n.nodes {
			if r := n.running(f.id); r != nil {
				s := r.catalog.Status()
				if len(s.Voters) != want || s.Leader == "" ||
					slices.ContainsFunc(s.Voters, func(v VoterStatus) bool { return !n.isLiveVoter(v) }) {
					return false
				}
			}
		}
		return true
	})
}

// isLiveVoter reports whether the voter's node is running and still has the same replica.
func (n *fakeNetwork) isLiveVoter(v VoterStatus) bool {
	f := n.running(v.Node)
	return f != nil && f.catalog.local.current() != nil && f.catalog.local.identity().Raft == v.Replica
}

// addJoiningServers adds servers that are all configured to join a farm, so none of them bootstraps the catalog
// alone. It returns them in random order.
func (n *fakeNetwork) addJoiningServers(servers int) []*fakeNode {
	all := n.addServers(servers)
	all[0].bootstraps = false
	for i := range all {
		j := i + n.intn(len(all)-i)
		all[i], all[j] = all[j], all[i]
	}
	return all
}

// Servers bootstrap exactly one catalog, regardless of the order in which they start (P13).
func TestBootstrapInAnyOrder(t *testing.T) {
	withSeeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.addJoiningServers(3 + n.intn(4))
		w := n.startWriters()

		maxDelayMillis := []int{1, 300, 4000}[n.intn(3)]
		for _, f := range all {
			f.start()
			time.Sleep(time.Duration(n.intn(maxDelayMillis)) * time.Millisecond)
		}

		n.waitReady(all...)
		n.waitForVoters(10*time.Second, votersFor(len(all)))
		w.checkSingleCatalog()
	})
}

// The farm must bootstrap only one catalog, even if two servers both qualify to create it. Servers a and b cannot reach
// each other, so each has the lowest ID among the servers that it can see.
func TestBootstrapWithPartialConnectivity(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addJoiningServers(4)
		w := n.startWriters()

		n.split([]string{"a"}, []string{"b"})
		for _, f := range all {
			f.start()
		}
		time.Sleep(time.Duration(n.intn(10)) * time.Second)

		n.heal()
		n.waitForVoters(40*time.Second, 3)
		w.checkSingleCatalog()
	})
}

func TestBootstrapWaitsForExpectedServers(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := append(n.addJoiningServers(2), n.addAgent("agent"))
		for _, f := range all {
			f.start()
		}

		time.Sleep(time.Minute)
		for _, f := range all[:2] {
			s := f.catalog.Status()
			if s.State != WaitingForCatalog ||
				!strings.Contains(s.Problem, "2 of 3 servers") || f.catalog.Ready() == nil {
				t.Errorf("Status() of %s = %+v, Ready() = %v; want it to wait for a third server",
					f.id, s, f.catalog.Ready())
			}
		}

		for _, f := range all[:2] {
			f.stop()
			f.expect = 2
			f.start()
		}
		n.waitReady(all...)
		n.waitForVoters(10*time.Second, 2)

		for _, f := range all {
			if s := f.catalog.Status(); s.Problem != "" {
				t.Errorf("Status().Problem on %s = %q with both expected servers running; want no warning",
					f.id, s.Problem)
			}
		}
	})
}

func TestJoinAddsVotersToSingleNodeFarm(t *testing.T) {
	withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(3)
		all[0].start()
		if err := all[0].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}

		for i, f := range all[1:] {
			f.start()
			n.waitReady(f)
			if s := f.catalog.Status(); s.State != Voter || len(s.Voters) != i+2 {
				t.Errorf("Status() on ready server %s = %+v; want it to be one of %d voters", f.id, s, i+2)
			}
		}

		n.checkTag("r", "t", "x")
	})
}

// startTwoCatalogs starts servers a, b, c and d, e, f on opposite sides of a partition, and waits until each side has
// its own catalog with three voters.
func (n *fakeNetwork) startTwoCatalogs() (a, d *fakeNode) {
	all := n.addJoiningServers(6)
	n.split([]string{"a", "b", "c"}, []string{"d", "e", "f"})
	for _, f := range all {
		f.start()
	}
	n.waitForVoters(40*time.Second, 3)
	return n.nodes["a"], n.nodes["d"]
}

// When two catalogs discover each other, the catalog that a user has modified survives. If neither was modified, the
// catalog with the lower ID survives.
func TestSplitBrainDiscardsUnusedCatalog(t *testing.T) {
	withSeeds(t, 6, func(t *testing.T, n *fakeNetwork) {
		a, d := n.startTwoCatalogs()
		if err := errors.Join(a.set("hosts/a", "x"), d.set("hosts/d", "x")); err != nil {
			t.Fatal(err)
		}

		want := min(a.catalog.ID(), d.catalog.ID())
		text := ""
		if written := []*fakeNode{a, d, nil}[n.intn(3)]; written != nil {
			want = written.catalog.ID()
			text = "x"
			if err := written.push("r", "t", text); err != nil {
				t.Fatal(err)
			}
		}

		n.heal()
		n.waitForVoters(40*time.Second, 5)
		if a.catalog.ID() != want || d.catalog.ID() != want {
			t.Errorf("catalog IDs after the partition healed = %s, %s; want both to be %s",
				a.catalog.ID(), d.catalog.ID(), want)
		}
		n.checkTag("r", "t", text)
	})
}

// If users have modified both catalogs, the catalogs remain separate until the operator forces a restore.
func TestSplitBrainWithDataRequiresRestore(t *testing.T) {
	withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		a, d := n.startTwoCatalogs()
		if err := errors.Join(a.push("r", "t", "a"), d.push("r", "t", "d")); err != nil {
			t.Fatal(err)
		}

		n.heal()
		time.Sleep(time.Minute)
		for _, f := range []*fakeNode{a, d} {
			if tag, _, err := f.catalog.Tag(t.Context(), "r", "t", false); err != nil || tag.Digest != digestOf(f.id) {
				t.Errorf("Tag() on %s = %v, %v; want the digest that was pushed to that node", f.id, tag, err)
			}
			if got := n.nodes[f.catalog.Status().Leader].catalog.Status().Problem; got != ErrTwoCatalogs.Error() {
				t.Errorf("Status().Problem on the leader of %s = %q; want %q", f.id, got, ErrTwoCatalogs)
			}

			// Blob reference lookups must fail, or garbage collection would delete the other catalog's blobs.
			_, err := f.catalog.RetainsAll(t.Context(), []oci.Digest{digestOf("x")}, false)
			if !errors.Is(err, ErrTwoCatalogs) {
				t.Errorf("blob reference lookup on node %s returned error %v; want %v", f.id, err, ErrTwoCatalogs)
			}
		}

		if _, err := d.catalog.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrQuorum) {
			t.Errorf("Restore without force = %v; want %v", err, ErrQuorum)
		}

		d.mustRestore(RestoreOptions{Force: true})
		n.waitForVoters(40*time.Second, 5)
		n.checkTag("r", "t", "d")
		if got := n.leaderStatus().Problem; got != "" {
			t.Errorf("leader's Status().Problem after the restore = %q; want no problem", got)
		}
	})
}

// Network partitions that occur while servers are joining never result in a second catalog (P7).
func TestBootstrapDuringPartitions(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addJoiningServers(5)
		w := n.startWriters()
		for _, f := range all {
			// Expect all servers. Otherwise, any three that are partitioned from the rest could bootstrap a catalog.
			f.expect = len(all)
			f.start()
		}

		for range 6 {
			time.Sleep(time.Duration(n.intn(5000)) * time.Millisecond)
			n.splitAtRandom()
			time.Sleep(time.Duration(n.intn(6000)) * time.Millisecond)
			if n.intn(3) == 0 {
				n.heal()
			}
		}

		n.heal()
		n.waitForVoters(60*time.Second, 5)
		w.checkSingleCatalog()
	})
}

// splitAtRandom partitions the network into two random groups of nodes.
func (n *fakeNetwork) splitAtRandom() {
	var sides [2][]string
	for _, id := range n.ids() {
		i := n.intn(2)
		sides[i] = append(sides[i], id)
	}
	n.split(sides[:]...)
}

func TestJoinAfterDiskWipe(t *testing.T) {
	withSeeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(3 + 2*n.intn(2))
		w := n.startWriters()
		for _, f := range all {
			f.start()
		}

		if n.intn(2) == 0 { // in half of the runs, also write while the voters are still joining
			n.waitForVoters(60*time.Second, len(all))
		} else {
			n.waitFor(60*time.Second, "a write to succeed", func() bool { return all[0].set("k", "v") == nil })
			n.waitForVoters(60*time.Second, len(all))
		}

		for range 3 {
			f := all[n.intn(len(all))]
			f.crash()
			f.wipe()
			time.Sleep(time.Duration(n.intn(20)) * time.Second)
			f.start()
			n.waitForVoters(90*time.Second, len(all))
		}

		w.checkSingleCatalog()
	})
}
