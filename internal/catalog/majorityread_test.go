package catalog

import (
	"errors"
	"slices"
	"testing"
	"time"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// The plan never lacks an acknowledged pin, however soon after it the leader fails (P7). Once the followers know that
// the pin is committed, a read does not wait for an election.
func TestPlanIsCurrentAfterLeaderCrashes(t *testing.T) {
	for name, c := range map[string]struct{ pause, limit time.Duration }{
		"immediately": {0, 10 * time.Second},
		"later":       {3 * time.Second, 2 * majorityDelay},
	} {
		t.Run(name, func(t *testing.T) {
			withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
				agent := n.startWithAgent()
				leader := n.running(n.leaderStatus().Leader)
				pin := PutPin{Name: "docker.io/library/app:1", Digest: digestOf("x")}
				if _, err := leader.catalog.Apply(t.Context(), "", pin); err != nil {
					t.Fatal(err)
				}
				time.Sleep(c.pause)
				leader.crash()

				began := time.Now()
				plan, err := agent.catalog.Plan(t.Context(), nil)
				if took := time.Since(began); err != nil || len(plan.Pins) != 1 || took > c.limit {
					t.Errorf("Plan() = %v, %v after %v; want the pin within %v", plan.Pins, err, took, c.limit)
				}
			})
		})
	}
}

func TestMinorityDoesNotServePlan(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		agent := n.startWithAgent()
		n.split([]string{"a", agent.id}, []string{"b", "c"})

		if _, err := agent.catalog.Plan(t.Context(), nil); !errors.Is(err, ErrNoQuorum) {
			t.Errorf("Plan() with one of three voters = %v; want %v", err, ErrNoQuorum)
		}
	})
}

func TestVoterRejectsReadWithOutdatedVoters(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.startWithAgent()
		r := n.running("a").catalog.local.current()
		q := &catalogpb.Query{Kind: catalogpb.Query_KIND_PLAN}
		voters := voterNames(r.wireServers())

		if _, err := r.queryAsVoter(q, voters); err != nil {
			t.Errorf("query with the current voters = %v; want nil", err)
		}
		for _, outdated := range [][]string{{r.name}, append(slices.Clone(voters), "former")} {
			if _, err := r.queryAsVoter(q, outdated); !errors.Is(err, errNotLeader) {
				t.Errorf("query with the voters %v = %v; want %v", outdated, err, errNotLeader)
			}
		}
	})
}
