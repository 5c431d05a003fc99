package catalog

import (
	"slices"
	"testing"
	"time"
)

func TestAVoterWhoseDiskTakesNoWritesHasFailed(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(3)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 3)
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
		n.until(20*time.Second, "all voters have the whole log", func() bool {
			return !slices.ContainsFunc(n.leaderStatus().Voters, func(v VoterStatus) bool { return v.LagEntries != 0 })
		})
		n.until(20*time.Second, "one voter may fail, as all nodes say", tolerance(1))
		leader := n.leaderStatus().Leader
		broken := all[slices.IndexFunc(all, func(f *fakeNode) bool { return f.id != leader })]
		broken.readOnly.Store(true)
		if err := n.running(leader).push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}
		n.until(20*time.Second, "no voter may fail, as all nodes say", tolerance(0))
		for _, f := range all {
			for _, v := range f.catalog.Status().Voters {
				if (v.Problem != "") != (v.Node == broken.id) {
					t.Errorf("%s says of %s: problem %q; want one of %s alone", f.id, v.Node, v.Problem, broken.id)
				}
			}
		}
		broken.readOnly.Store(false)
		n.until(time.Minute, "one voter may fail after the repair", tolerance(1))
	})
}
