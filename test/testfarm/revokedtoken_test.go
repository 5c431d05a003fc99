package testfarm_test

import (
	"context"
	"encoding/json"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// pullTokenOf returns a token of the user for pulls from secretRepo.
func pullTokenOf(t *testing.T, f *testfarm.Farm, user, password string) string {
	t.Helper()
	q, err := http.NewRequestWithContext(t.Context(), http.MethodGet, f.Hub.TokenURL()+"?scope=repository:"+secretRepo+":pull", nil)
	if err != nil {
		t.Fatal(err)
	}
	q.SetBasicAuth(user, password)
	q.Close = true
	r, err := http.DefaultClient.Do(q)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Body.Close() }()
	var answer struct{ Token string }
	if err := json.NewDecoder(r.Body).Decode(&answer); err != nil {
		t.Fatal(err)
	}
	return answer.Token
}

func TestNoNodeUsesATokenOfARevokedNode(t *testing.T) {
	t.Parallel()
	f := testfarm.Start(t, testfarm.Options{
		Nodes: 1, Change: func(_ int, c *node.Config) { c.Trust.Mode = trust.Auto },
		Hub: hub.Config{Users: map[string]string{"mallory": "m"}, Private: map[string][]string{secretRepo: {"mallory"}}},
	})
	owner, other, stolen := f.Nodes[0], joined(t, f), joined(t, f)
	f.Settle()
	image(t, f, 5160, secretRepo, "before", 4096)
	image(t, f, 5161, secretRepo, "after", 4096)
	resolves := func(from *testfarm.Node, tag, token string) bool {
		r, err := owner.Attacked(from.Steal()).Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
			Kind: trackerpb.DocumentRequest_KIND_RESOLVE_TAG, Upstream: oci.DockerHub, Repository: secretRepo, Reference: tag, Token: token,
		})
		if err != nil {
			t.Fatal(err)
		}
		return r.GetError() == nil
	}
	if !resolves(stolen, "before", pullTokenOf(t, f, "mallory", "m")) {
		t.Fatal("the token reads nothing before the revocation")
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return owner.Admin().RevokeNode(ctx, stolen.ID())
	})
	if resolves(other, "after", "") {
		t.Error("a node has read the upstream with the token of the revoked node")
	}
}
