package farmtest

import (
	"context"
	"net/http"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The farm has three voters and one other server. One voter is off while the farm gets its first user. Later it is the
// only voter.
func TestAVoterThatHasMissedTheFirstUserOpensNoHostedContent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		leader := f.Nodes[0].Leader()
		voters, others := f.Nodes[0].Voters()
		stale, other := voters[slices.IndexFunc(voters, func(n *testfarm.Node) bool { return n != leader })], others[0]
		setRights := func(document string) {
			testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.Permissions, error) {
				return leader.Admin().SetPermissions(ctx, []byte(document))
			})
		}
		path := "/v2/farm.internal/team/app/blobs/" + testfarm.Sum256([]byte("a blob of team/app")).String()
		stale.Stop()
		testfarm.SetUser(t, f, leader, "alice", "a")
		setRights("rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		f.Eventually("a push with a login", func() bool {
			return testfarm.PushAs(t, other, "alice", "a", "team/app") == http.StatusCreated
		})
		f.Eventually("a pull with a login", func() bool {
			return other.Request(t.Context(), http.MethodGet, path, "Authorization",
				"Basic YWxpY2U6YQ==").Status == http.StatusOK
		})
		voters = slices.DeleteFunc(voters, func(n *testfarm.Node) bool { return n == stale })
		for _, n := range append(voters, other) {
			n.Stop()
		}
		other.Start()
		stale.Start()
		f.Eventually("the two nodes to meet", func() bool {
			_, a := stale.Ring()
			_, b := other.Ring()
			return min(a, b) >= 2
		})
		for range 3 { // 401 if the other node has replaced the voter meanwhile
			for _, n := range []*testfarm.Node{other, stale} {
				if r := n.Request(t.Context(), http.MethodGet, path); r.Status != http.StatusServiceUnavailable &&
					r.Status != http.StatusUnauthorized {
					t.Errorf("GET without a login at %s (the voter: %v) = %d; want 503 or 401",
						n.ID(), n == stale, r.Status)
				}
			}
		}

		for _, n := range voters {
			n.Start()
		}
		f.SettleCatalog(f.Nodes...)
		setRights("")
		for _, n := range f.Nodes {
			f.Eventually("a pull after the end of access control", func() bool {
				return n.Request(t.Context(), http.MethodGet, path).Status == http.StatusOK
			})
		}
	})
}
