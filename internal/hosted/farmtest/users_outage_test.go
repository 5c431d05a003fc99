package farmtest

import (
	"context"
	"net/http"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A voter with a stale catalog must not give anonymous clients access to hosted content. The voter is down when the
// farm's first user is added, and later becomes the only running voter.
func TestAnonymousReadsDeniedWithStaleVoter(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		leader := f.Nodes[0].Leader()
		voters, others := f.Nodes[0].Voters()
		stale := voters[slices.IndexFunc(voters, func(n *testfarm.Node) bool { return n != leader })]
		other := others[0]
		setPermissions := func(document string) {
			testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.Permissions, error) {
				return leader.Admin().SetPermissions(ctx, []byte(document))
			})
		}
		path := "/v2/farm.internal/team/app/blobs/" + testfarm.Sum256([]byte("a blob of team/app")).String()

		stale.Stop()
		testfarm.SetUser(t, f, leader, "alice", "a")
		setPermissions("rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		f.Eventually("an authenticated push to succeed", func() bool {
			return testfarm.PushAs(t, other, "alice", "a", "team/app") == http.StatusCreated
		})
		f.Eventually("an authenticated pull to succeed", func() bool {
			return other.Request(t.Context(), http.MethodGet, path, "Authorization",
				"Basic YWxpY2U6YQ==").Status == http.StatusOK
		})

		voters = slices.DeleteFunc(voters, func(n *testfarm.Node) bool { return n == stale })
		for _, n := range append(voters, other) {
			n.Stop()
		}
		other.Start()
		stale.Start()
		f.Eventually("the two nodes to discover each other", func() bool {
			_, a := stale.Ring()
			_, b := other.Ring()
			return min(a, b) >= 2
		})

		// Expect 503, or 401 if the non-voting server has meanwhile replaced the stale voter.
		for range 3 {
			for _, n := range []*testfarm.Node{other, stale} {
				r := n.Request(t.Context(), http.MethodGet, path)
				if r.Status != http.StatusServiceUnavailable && r.Status != http.StatusUnauthorized {
					t.Errorf("anonymous GET on %s (stale voter: %v) = %d; want 503 or 401",
						n.ID(), n == stale, r.Status)
				}
			}
		}

		for _, n := range voters {
			n.Start()
		}
		f.SettleCatalog(f.Nodes...)
		setPermissions("")
		for _, n := range f.Nodes {
			f.Eventually("an anonymous pull to succeed after the permission rules are removed", func() bool {
				return n.Request(t.Context(), http.MethodGet, path).Status == http.StatusOK
			})
		}
	})
}
