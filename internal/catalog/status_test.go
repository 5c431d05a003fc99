package catalog

import (
	"slices"
	"testing"
	"time"
)

func TestStatusReportsVoterWithReadOnlyDisk(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(3)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 3)

		tolerance := func(want int) func() bool {
			return func() bool {
				for _, f := range all {
					if f.catalog.Status().FailureTolerance != want {
						return false
					}
				}
				return true
			}
		}

		if err := all[0].push("r", "t", "w"); err != nil {
			t.Fatal(err)
		}
		n.waitFor(20*time.Second, "all voters to catch up", func() bool {
			return !slices.ContainsFunc(n.leaderStatus().Voters, func(v VoterStatus) bool { return v.LagEntries != 0 })
		})
		n.waitFor(20*time.Second, "all nodes to report failure tolerance 1", tolerance(1))

		leader := n.leaderStatus().Leader
		broken := all[slices.IndexFunc(all, func(f *fakeNode) bool { return f.id != leader })]
		broken.readOnly.Store(true)
		if err := n.running(leader).push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}

		n.waitFor(20*time.Second, "all nodes to report failure tolerance 0", tolerance(0))
		for _, f := range all {
			for _, v := range f.catalog.Status().Voters {
				if (v.Problem != "") != (v.Node == broken.id) {
					t.Errorf("Status() on %s: voter %s has problem %q; want a problem only for %s",
						f.id, v.Node, v.Problem, broken.id)
				}
			}
		}

		broken.readOnly.Store(false)
		n.waitFor(time.Minute, "failure tolerance to return to 1 after the disk recovers", tolerance(1))
	})
}
