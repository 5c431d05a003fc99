package catalog

import (
	"context"
	"testing"
	"time"
)

// A leader must confirm its leadership with a quorum before serving a read. This test gives the leader a long lease and
// then isolates it, so that it still considers itself the leader after the other servers elect a new one.
func TestDeposedLeaderServesNoStaleReads(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(5)
		for i, f := range all {
			f.raftTimeout = 400 * time.Millisecond
			if i == 0 {
				f.raftTimeout = 8 * time.Second
			}
			f.start()
		}

		n.waitForVoters(90*time.Second, 5)
		if leader := n.leaderStatus().Leader; leader != "a" {
			t.Skipf("the leader is %s; this test requires server a to be the leader", leader)
		}

		old := all[0].catalog.local.current()
		if _, err := all[0].catalog.Setting(t.Context(), "k", false); err != nil {
			t.Fatal(err)
		}

		n.split([]string{"a"}, []string{"b", "c", "d", "e"})
		n.waitFor(6*time.Second, "the new leader to accept a write", func() bool {
			return all[1].set("k", "new") == nil
		})
		if !old.isLeader() {
			t.Error("the old leader has already stepped down; want it to still consider itself the leader")
		}

		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		if got, err := all[0].catalog.Setting(ctx, "k", false); err == nil {
			t.Errorf("Setting() on the old leader = %q; want an error", got)
		}
	})
}
