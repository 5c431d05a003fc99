package catalog

import (
	"errors"
	"fmt"
	"slices"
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
		if s := a.catalog.Status(); s.State != Voter || s.Leader != "a" || s.Tolerance != 0 {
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
				if len(s.Voters) != want || s.Leader == "" || slices.ContainsFunc(s.Voters, func(v VoterStatus) bool { return !n.keeps(v) }) {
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

func TestNodesJoinTheCatalogThatOneOfThemFounded(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(4 + n.intn(4))
		w := n.watch()
		for i := range all {
			j := i + n.intn(len(all)-i)
			all[i], all[j] = all[j], all[i]
		}
		for _, f := range all {
			f.start()
			time.Sleep(time.Duration(n.intn(8000)) * time.Millisecond)
		}
		n.votersAre(40*time.Second, votersFor(len(all)))
		w.one()
	})
}

func TestWithoutFoundThereIsNoCatalog(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(3)
		all[0].founds = false
		w := n.watch()
		for _, f := range all {
			f.start()
		}
		time.Sleep(2 * time.Minute)
		for _, f := range all {
			if s := f.catalog.Status(); s.State != WaitingForCatalog || s.Catalog != "" {
				t.Errorf("Status() of %s = %+v; want %q", f.id, s, WaitingForCatalog)
			}
		}
		w.none()
	})
}

func TestFoundRefusesWhereAMemberHasACatalog(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(2)
		all[0].start()
		n.split([]string{"a"}, []string{"b"})
		all[1].start()
		n.heal()
		n.until(5*time.Second, "the second node to see the first", func() bool { return len(all[1].catalog.members.others()) == 1 })
		for _, f := range all {
			if err := f.catalog.Found(t.Context()); !errors.Is(err, ErrExists) {
				t.Errorf("Found() on %s = %v; want %v", f.id, err, ErrExists)
			}
		}
		n.votersAre(30*time.Second, 2)
	})
}

func TestANodeThatCrashesWhileItFoundsCanFoundAgain(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		a := n.add("a", "")
		a.founds = false
		a.start()
		founded := make(chan error, 1)
		crashing := a.catalog // crash sets it to nil
		go func() { founded <- crashing.Found(t.Context()) }()
		time.Sleep(time.Duration(n.intn(20)) * time.Millisecond)
		a.crash()
		<-founded
		a.start()
		if err := a.catalog.Found(t.Context()); err != nil && !errors.Is(err, ErrExists) {
			t.Errorf("Found() after a crash = %v; want nil or %v", err, ErrExists)
		}
		n.until(4*time.Second, "a write", func() bool { return a.set("k", "v") == nil })
	})
}

// TestTwoFarmsThatMeetStayApart is about farms without trust: a node of one joins the other one.
func TestTwoFarmsThatMeetStayApart(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		a, b, c := n.add("a", ""), n.add("b", ""), n.add("c", "")
		b.founds = true
		n.split([]string{"a"}, []string{"b", "c"})
		for _, f := range []*fakeNode{a, b, c} {
			f.start()
		}
		n.until(30*time.Second, "two catalogs", func() bool {
			return a.push("r", "t", "a") == nil && b.push("r", "t", "b") == nil && c.catalog.ID() == b.catalog.ID()
		})
		n.heal()
		n.until(30*time.Second, "all nodes to say that two farms have met", func() bool {
			return a.catalog.Status().Trouble != "" && b.catalog.Status().Trouble != "" && c.catalog.Status().Trouble != ""
		})
		time.Sleep(time.Minute)
		for _, f := range []*fakeNode{a, b} {
			want := oci.FromBytes(oci.SHA256, []byte(f.id))
			if tag, ok, err := f.catalog.Tag(t.Context(), "r", "t", false); err != nil || !ok || tag.Digest != want {
				t.Errorf("Tag() on %s = %v, %t, %v; want its own farm's %v", f.id, tag, ok, err, want)
			}
			if _, err := f.catalog.HoldsAll(t.Context(), []oci.Digest{digestOf("x")}, false); !errors.Is(err, ErrTwoFarms) {
				t.Errorf("HoldsAll() on %s = %v; want %v, or a garbage collection deletes what the other farm hosts", f.id, err, ErrTwoFarms)
			}
		}
		a.end() // as `p2pctl leave` does: the node starts again without the farm's data
		a.wipe()
		a.start()
		n.votersAre(60*time.Second, 3)
		n.reads("r", "t", "b")
		n.until(time.Minute, "no trouble after one farm was left", func() bool {
			return a.catalog.Status().Trouble == "" && b.catalog.Status().Trouble == "" && c.catalog.Status().Trouble == ""
		})
	})
}

func TestAPartitionWhileNodesJoinMakesNoSecondCatalog(t *testing.T) {
	seeds(t, farmSeeds, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(5)
		w := n.watch()
		for _, f := range all {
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
