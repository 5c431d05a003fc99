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

// farmSeeds is the number of seeds for tests in which nodes are lost, cut off or restarted at random times.
const farmSeeds = 12

func TestALoneNodeIsACatalogOfOneFromItsFirstSecond(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		a := n.add("a", "")
		w := n.watch()
		a.start()
		n.until(4*time.Second, "a write", func() bool { return a.set("k", "v") == nil })
		a.crash()
		a.start()
		n.until(4*time.Second, "a write after a restart", func() bool { return a.set("k", "w") == nil })
		if s := a.catalog.Status(); s.State != Voter || s.Leader != "a" || s.FailureTolerance != 0 {
			t.Errorf("Status() = %+v; want a voter that leads", s)
		}
		w.one()
	})
}

// farmOf adds so many nodes, "a", "b" and so on. The first one founds the farm's catalog.
func (n *fakeNetwork) farmOf(nodes int) []*fakeNode {
	var all []*fakeNode
	for i := range nodes {
		all = append(all, n.add(string(rune('a'+i)), ""))
	}
	return all
}

// votersAre waits until every node of the farm sees so many voters that are there.
func (n *fakeNetwork) votersAre(limit time.Duration, want int) {
	n.t.Helper()
	n.until(limit, fmt.Sprintf("%d voters", want), func() bool {
		for _, f := range n.nodes {
			if r := n.running(f.id); r != nil {
				s := r.catalog.Status()
				if len(s.Voters) != want ||
					s.Leader == "" || slices.ContainsFunc(s.Voters, func(v VoterStatus) bool { return !n.keeps(v) }) {
					return false
				}
			}
		}
		return true
	})
}

// keeps tells whether a voter's node runs and still is that voter.
func (n *fakeNetwork) keeps(v VoterStatus) bool {
	f := n.running(v.Node)
	return f != nil && f.catalog.local.current() != nil && f.catalog.local.identity().Raft == v.Replica
}

// equals adds servers that all have join, in random order.
func (n *fakeNetwork) equals(servers int) []*fakeNode {
	all := n.farmOf(servers)
	all[0].founds = false
	for i := range all {
		j := i + n.intn(len(all)-i)
		all[i], all[j] = all[j], all[i]
	}
	return all
}

// P13.
func TestServersThatStartInAnyOrderFoundOneCatalog(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.equals(3 + n.intn(4))
		w := n.watch()
		longest := []int{1, 300, 4000}[n.intn(3)]
		for _, f := range all {
			f.start()
			time.Sleep(time.Duration(n.intn(longest)) * time.Millisecond)
		}
		n.ready(all...)
		n.votersAre(10*time.Second, votersFor(len(all)))
		w.one()
	})
}

// Each of a and b sees three servers, and has the lowest ID among them.
func TestServersWhoseViewsDifferFoundOneCatalog(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.equals(4)
		w := n.watch()
		n.split([]string{"a"}, []string{"b"})
		for _, f := range all {
			f.start()
		}
		time.Sleep(time.Duration(n.intn(10)) * time.Second)
		n.heal()
		n.votersAre(40*time.Second, 3)
		w.one()
	})
}

func TestAServerSaysWhatItWaitsFor(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := append(n.equals(2), n.addAgent("agent"))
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
			f.end()
			f.expect = 2
			f.start()
		}
		n.ready(all...)
		n.votersAre(10*time.Second, 2)
		for _, f := range all {
			if s := f.catalog.Status(); s.Problem != "" {
				t.Errorf("in a farm that expects two servers, %s says %q; want no warning", f.id, s.Problem)
			}
		}
	})
}

func TestAFarmOfOneGrows(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(3)
		all[0].start()
		if err := all[0].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}
		for i, f := range all[1:] {
			f.start()
			n.ready(f)
			if s := f.catalog.Status(); s.State != Voter || len(s.Voters) != i+2 {
				t.Errorf("Status() of %s when it is ready = %+v; want one of %d voters", f.id, s, i+2)
			}
		}
		n.reads("r", "t", "x")
	})
}

// twoCatalogs starts the servers a, b, c and d, e, f apart, until each group has a catalog with three voters.
func (n *fakeNetwork) twoCatalogs() (a, d *fakeNode) {
	all := n.equals(6)
	n.split([]string{"a", "b", "c"}, []string{"d", "e", "f"})
	for _, f := range all {
		f.start()
	}
	n.votersAre(40*time.Second, 3)
	return n.nodes["a"], n.nodes["d"]
}

func TestACatalogThatNoUserHasWrittenToGivesWay(t *testing.T) {
	seeds(t, 6, func(t *testing.T, n *fakeNetwork) {
		a, d := n.twoCatalogs()
		if err := errors.Join(a.set("hosts/a", "x"), d.set("hosts/d", "x")); err != nil {
			t.Fatal(err)
		}
		want, text := min(a.catalog.ID(), d.catalog.ID()), ""
		if written := []*fakeNode{a, d, nil}[n.intn(3)]; written != nil {
			want = written.catalog.ID()
			text = "x"
			if err := written.push("r", "t", text); err != nil {
				t.Fatal(err)
			}
		}
		n.heal()
		n.votersAre(40*time.Second, 5)
		if a.catalog.ID() != want || d.catalog.ID() != want {
			t.Errorf("the catalogs are %s and %s; want %s", a.catalog.ID(), d.catalog.ID(), want)
		}
		n.reads("r", "t", text)
	})
}

func TestTwoWrittenCatalogsStayApartUntilARestore(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		a, d := n.twoCatalogs()
		if err := errors.Join(a.push("r", "t", "a"), d.push("r", "t", "d")); err != nil {
			t.Fatal(err)
		}
		n.heal()
		time.Sleep(time.Minute)
		for _, f := range []*fakeNode{a, d} {
			if tag, _, err := f.catalog.Tag(t.Context(), "r", "t", false); err != nil || tag.Digest != digestOf(f.id) {
				t.Errorf("Tag() on %s = %v, %v; want that of its own catalog", f.id, tag, err)
			}
			if got := n.nodes[f.catalog.Status().Leader].catalog.Status().Problem; got != ErrTwoCatalogs.Error() {
				t.Errorf("the leader of %s says %q; want an alarm", f.id, got)
			}
			if _, err := f.catalog.HoldsAll(t.Context(), []oci.Digest{digestOf("x")}, false); !errors.Is(err,
				ErrTwoCatalogs) {
				t.Errorf("HoldsAll() on %s = %v; want %v, or a garbage collection deletes what the other one hosts",
					f.id, err, ErrTwoCatalogs)
			}
		}
		if _, err := d.catalog.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrQuorum) {
			t.Errorf("Restore without force = %v; want %v", err, ErrQuorum)
		}
		d.restore(RestoreOptions{Force: true})
		n.votersAre(40*time.Second, 5)
		n.reads("r", "t", "d")
		if got := n.leaderStatus().Problem; got != "" {
			t.Errorf("after the restore the leader says %q; want no alarm", got)
		}
	})
}

// P7.
func TestAPartitionWhileNodesJoinMakesNoSecondCatalog(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.equals(5)
		w := n.watch()
		for _, f := range all {
			f.expect = len(all) // otherwise three servers that are cut off from the founder found another catalog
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
		n.votersAre(60*time.Second, 5)
		w.one()
	})
}

// splitAtRandom puts every node on one of two sides.
func (n *fakeNetwork) splitAtRandom() {
	var sides [2][]string
	for _, id := range n.ids() {
		i := n.intn(2)
		sides[i] = append(sides[i], id)
	}
	n.split(sides[:]...)
}

func TestANodeThatComesBackEmptyJoinsAgain(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(3 + 2*n.intn(2))
		w := n.watch()
		for _, f := range all {
			f.start()
		}
		if n.intn(2) == 0 { // with the catalog's first steps, or when it stands
			n.votersAre(60*time.Second, len(all))
		} else {
			n.until(60*time.Second, "a write", func() bool { return all[0].set("k", "v") == nil })
			n.votersAre(60*time.Second, len(all))
		}
		for range 3 {
			f := all[n.intn(len(all))]
			f.crash()
			f.wipe()
			time.Sleep(time.Duration(n.intn(20)) * time.Second)
			f.start()
			n.votersAre(90*time.Second, len(all))
		}
		w.one()
	})
}
