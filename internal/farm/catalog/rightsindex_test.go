package catalog

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
)

// The Authorizer of this test never asks for a login, as that of a voter that has missed the rights.
func TestAVoterThatHasMissedTheRightsAnswersForNoNodeThatHasHeardOfThem(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		n.users = withoutUsers{}
		all := n.runningFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		voters := leader.voterNodes()
		stale := n.nodes[voters[slices.IndexFunc(voters, func(id string) bool { return id != leader.id })]]
		others := slices.DeleteFunc(slices.Clone(all), func(f *fakeNode) bool { return slices.Contains(voters, f.id) })
		ordinary, trusted := others[0], others[1]
		n.distrust(ordinary.id, trusted.id) // so that neither replaces the voter
		refuses := func(f *fakeNode, when string) {
			t.Helper()
			if g, _, err := f.catalog.Grant(t.Context(), ""); !errors.Is(err, ErrNoQuorum) || !errors.Is(err, access.ErrControlled) {
				t.Errorf("Grant %s = %+v, %v; want %v and %v", when, g, err, ErrNoQuorum, access.ErrControlled)
			}
		}

		stale.crash()
		if err := leader.set(access.RightsKey, "rules: []"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(6 * time.Second) // one poll of each node; no client asks
		for _, f := range all {
			if f != stale {
				f.crash()
			}
		}
		stale.start()
		ordinary.start()
		time.Sleep(10 * time.Second)
		refuses(ordinary, "on an ordinary member after its restart")
		if _, _, err := stale.catalog.Grant(t.Context(), ""); err != nil {
			t.Errorf("Grant on the voter = %v; want an answer, because an ordinary member must not stop its pulls", err)
		}
		n.distrust(ordinary.id)
		trusted.start()
		time.Sleep(10 * time.Second)
		refuses(stale, "on the voter that has met a trusted node")

		leader.start()
		time.Sleep(10 * time.Second)
		for _, f := range []*fakeNode{stale, ordinary} {
			if _, isLocal, err := f.catalog.Grant(t.Context(), ""); err != nil || isLocal {
				t.Errorf("Grant on %s without a quorum = %v, local: %v; want the answer of the voter with the rights", f.id, err, isLocal)
			}
		}
	})
}

func TestAWrongIndexOfTheRightsLocksNobodyOutWhileThereIsAQuorum(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.users = withoutUsers{}
		for _, f := range n.runningFarm() {
			f.catalog.rights.raise(f.catalog.ID(), 1<<60)
			if _, _, err := f.catalog.Grant(t.Context(), ""); err != nil {
				t.Errorf("Grant on %s = %v; want the leader's answer", f.id, err)
			}
		}
	})
}

// The node hears of the removed rights only while it waits for its first answer.
func TestRemovedRightsDoNotContradictTheFirstAnswerOfANewNode(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		n.users = withoutUsers{}
		all := n.runningFarm()
		for _, rights := range []string{"rules: []", ""} {
			if err := all[0].set(access.RightsKey, rights); err != nil {
				t.Fatal(err)
			}
			time.Sleep(6 * time.Second) // one poll of each node
		}
		late := n.add("late", "")
		n.distrust(late.id)
		late.start()
		n.look()
		if g, _, err := late.catalog.Grant(t.Context(), ""); err != nil || !g.Open {
			t.Fatalf("first Grant = %+v, %v; want no access control", g, err)
		}
		for _, f := range all {
			f.crash()
		}
		if _, _, err := late.catalog.Grant(t.Context(), ""); !errors.Is(err, ErrNoQuorum) || errors.Is(err, access.ErrControlled) {
			t.Errorf("Grant without voters = %v; want %v without %v", err, ErrNoQuorum, access.ErrControlled)
		}
	})
}
