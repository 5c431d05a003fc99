package testfarm_test

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/adminapi"
	"github.com/pullonce/pullonce/internal/attacker"
	"github.com/pullonce/pullonce/internal/testfarm"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/trust/pki"
)

// hasCAKey reports whether the node's disk has the files with the key of the farm's CA.
func hasCAKey(n *testfarm.Node) bool {
	return !slices.ContainsFunc([]string{"seal.key", "ca.sealed"}, func(name string) bool {
		_, err := os.Stat(filepath.Join(n.Config.DataDir, "trust", name))
		return err != nil
	})
}

// A node without trust tries to delete the CA within 5 s, and again at each start.
func TestAVoterThatBecomesAnOrdinaryMemberDeletesTheCA(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	former := f.Nodes[2]
	for _, n := range f.Nodes {
		f.Eventually("the CA at "+n.ID(), func() bool { return hasCAKey(n) })
	}
	joined(t, f)
	f.Settle()
	withQuorum(t, f, func(ctx context.Context) (any, error) {
		return f.Nodes[0].Admin().SetTrusted(ctx, former.ID(), false)
	})
	f.SettleCatalog(f.Others(former)...)
	time.Sleep(15 * time.Second)
	former.Restart()
	f.Settle()
	time.Sleep(15 * time.Second)
	if !hasCAKey(former) {
		return
	}
	t.Error("an ordinary member still has the key of the farm's CA; want it deleted")

	thief := forgeIdentity(t, former, f.Nodes[1].ID())
	report := withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return f.Nodes[0].Admin().RevokeNode(ctx, former.ID())
	})
	if getsSealKey(t, f.Nodes[0], thief) {
		t.Errorf("the thief acts as a voter after the revocation, which reports WasVoter = %v; want a refusal", report.WasVoter)
	}
}

// forgeIdentity returns a certificate for the node id, signed with the CA on the disk of n.
func forgeIdentity(t *testing.T, n *testfarm.Node, id string) tls.Certificate {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(filepath.Join(n.Config.DataDir, "trust", "seal.key"))
	must(err)
	sealKey, err := base64.StdEncoding.DecodeString(string(text))
	must(err)
	sealed, err := os.ReadFile(filepath.Join(n.Config.DataDir, "trust", "ca.sealed"))
	must(err)
	ca, err := pki.UnsealCA(pki.SealKey(sealKey), sealed)
	must(err)
	key, err := pki.NewKey()
	must(err)
	csr, err := pki.NewNodeRequest(id, key)
	must(err)
	request, err := pki.ParseNodeRequest(csr)
	must(err)
	der, err := ca.IssueNode(request, n.MustStatus().Farm, pki.Validity{Lifetime: time.Hour, Backdate: time.Minute})
	must(err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// getsSealKey reports whether a voter accepts the identity for a call that only trusted voters may make.
func getsSealKey(t *testing.T, voter *testfarm.Node, identity tls.Certificate) bool {
	t.Helper()
	_, err := voter.Attacked(attacker.New(identity)).Trust.GetSealKey(t.Context(), &trustpb.GetSealKeyRequest{Certificate: identity.Certificate[0]})
	return err == nil
}
