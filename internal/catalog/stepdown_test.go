package catalog

import (
	"testing"
	"time"
)

func TestStepDownDoesNotInterruptWrites(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(4)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 3)

		for range 3 {
			leader := n.nodes[n.leaderStatus().Leader]
			began := time.Now()
			leader.catalog.StepDown()
			for _, f := range all {
				if err := f.set("k", f.id); err != nil {
					t.Errorf("write on %s after StepDown() = %v; want nil", f.id, err)
				}
			}

			if took := time.Since(began); took > time.Second { // an election would take two seconds
				t.Errorf("StepDown() and four writes took %v; want at most 1s", took)
			}
			if n.leaderStatus().Leader == leader.id {
				t.Errorf("%s is the leader after StepDown(); want a different leader", leader.id)
			}

			leader.stop()
			leader.start()
			n.waitReady(leader)
		}
	})
}
