package catalog

import (
	"errors"
	"slices"
	"testing"
	"time"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// leaderAndFollowers returns the servers of a network that startWithAgent has started.
func (n *fakeNetwork) leaderAndFollowers() (leader *fakeNode, followers []*fakeNode) {
	id := n.leaderStatus().Leader
	for _, other := range slices.DeleteFunc([]string{"a", "b", "c"}, func(s string) bool { return s == id }) {
		followers = append(followers, n.running(other))
	}
	return n.running(id), followers
}

func TestConfirmationSavesCallsForVotersOnly(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		agent := n.startWithAgent()
		leader, followers := n.leaderAndFollowers()
		const reads = 50
		callsFor := func(f *fakeNode) int64 {
			before := n.confirms.Load()
			for range reads {
				if _, err := f.catalog.Index(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			return n.confirms.Load() - before
		}

		if calls := callsFor(followers[0]); calls > reads/5 { // allow for background reads
			t.Errorf("%d reads by a follower caused %d Confirm calls; want at most %d", reads, calls, reads/5)
		}
		for _, f := range []*fakeNode{leader, agent} {
			if calls := callsFor(f); calls < reads {
				t.Errorf("%d reads by %s caused %d Confirm calls; want at least one each", reads, f.id, calls)
			}
		}
	})
}

// A partitioned leader may have been replaced, so only another voter that is still in its term can confirm it (P7).
func TestConfirmationMustCompleteMajority(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.startWithAgent()
		leader, followers := n.leaderAndFollowers()
		if _, err := leader.catalog.Index(t.Context()); err != nil {
			t.Fatal(err)
		}
		r := leader.catalog.local.current()
		valid := followers[0].catalog.confirmation(r.catalog)
		n.split([]string{leader.id}, []string{followers[0].id, followers[1].id})

		if _, ok := r.indexConfirmedBy(valid); !ok {
			t.Errorf("indexConfirmedBy(%v) = false; want true", valid)
		}
		for _, invalid := range []*catalogpb.Confirmation{
			nil,
			{Raft: valid.GetRaft(), Term: valid.GetTerm() + 1},
			{Raft: r.name, Term: valid.GetTerm()},
			{Raft: "former", Term: valid.GetTerm()},
		} {
			if _, ok := r.indexConfirmedBy(invalid); ok {
				t.Errorf("indexConfirmedBy(%v) = true; want false", invalid)
			}
		}

		if _, err := r.readIndex(t.Context(), nil); !errors.Is(err, errNotLeader) {
			t.Errorf("readIndex() without a confirmation = %v; want %v", err, errNotLeader)
		}

		n.waitFor(time.Minute, "the leader to step down", func() bool { return !r.isLeader() })
		if _, ok := r.indexConfirmedBy(valid); ok {
			t.Errorf("indexConfirmedBy(%v) on a former leader = true; want false", valid)
		}
	})
}
