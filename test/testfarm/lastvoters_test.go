package testfarm_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestTwoOfThreeVotersLoseTheirTrustInARowAndTheQuorumStays(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(ctx context.Context, c *adminapi.Client, id string) (any, error){
		"trust --remove": func(ctx context.Context, c *adminapi.Client, id string) (any, error) {
			return c.SetTrusted(ctx, id, false)
		},
		"revoke": func(ctx context.Context, c *adminapi.Client, id string) (any, error) { return c.RevokeNode(ctx, id) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := trusted(t, 4)
			operator := f.Nodes[0]
			voters, _ := operator.Voters()
			for _, n := range voters {
				if n != operator {
					withQuorum(t, f, func(ctx context.Context) (any, error) { return change(ctx, operator.Admin(), n.ID()) })
				}
			}
			newToken(t, f, 1)
		})
	}
}

func TestAVoterThatTheQuorumNeedsKeepsItsTrustButCanBeRevoked(t *testing.T) {
	t.Parallel()
	f := trusted(t, 2)
	leader := f.Nodes[0].Leader()
	operator := f.Others(leader)[0].Admin()
	if _, err := operator.SetTrusted(t.Context(), leader.ID(), false); err == nil || !strings.Contains(err.Error(), "would lose its quorum") {
		t.Fatalf("SetTrusted(false) of the leader = %v; want a refusal that names the quorum", err)
	}
	f.Eventually("the revocation", func() bool {
		_, err := operator.RevokeNode(t.Context(), leader.ID())
		return err != nil && strings.Contains(err.Error(), "is revoked, and too few voters are left")
	})
	f.Eventually("a new catalog", func() bool {
		_, err := operator.BootstrapCatalog(t.Context())
		return err == nil
	})
	withQuorum(t, f, func(ctx context.Context) (any, error) { return operator.RevokeNode(ctx, leader.ID()) })
}

// hasCAKey reports whether the node's disk has the key that decrypts the farm's CA.
func hasCAKey(n *testfarm.Node) bool {
	_, err := os.Stat(filepath.Join(n.Config.DataDir, "trust", "seal.key"))
	return err == nil
}

func TestAVoterThatBecomesAnOrdinaryMemberDeletesTheCA(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	former := f.Nodes[2]
	for _, n := range f.Nodes {
		f.Eventually("the CA at "+n.ID(), func() bool { return hasCAKey(n) })
	}
	withQuorum(t, f, func(ctx context.Context) (any, error) {
		return f.Nodes[0].Admin().SetTrusted(ctx, former.ID(), false)
	})
	f.Eventually("the deletion of the CA", func() bool { return !hasCAKey(former) })
}
