package testfarm_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/node"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// privateKeyOf returns the private key on a node's disk.
func privateKeyOf(t *testing.T, n *testfarm.Node) *ecdsa.PrivateKey {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(n.Config.DataDir, "trust", "node.key"))
	if err != nil {
		t.Fatal(err)
	}
	key, _, err := pki.DecodeKey(text)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// withShownCertificate combines key with the certificate that the node's join server shows to everybody.
func withShownCertificate(t *testing.T, n *testfarm.Node, key *ecdsa.PrivateKey) tls.Certificate {
	t.Helper()
	d := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true, NextProtos: []string{trust.ProtocolJoin}}}
	c, err := d.DialContext(t.Context(), "tcp", n.GossipAddress())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close() }()
	return tls.Certificate{Certificate: [][]byte{c.(*tls.Conn).ConnectionState().PeerCertificates[0].Raw}, PrivateKey: key}
}

// joinWithNewIdentity does what p2pd --new-identity does for the data directory, and starts the node with a new token.
func joinWithNewIdentity(t *testing.T, f *testfarm.Farm, dir string) *testfarm.Node {
	t.Helper()
	cfg := f.Config(dir)
	cfg.Trust.Mode = trust.Auto
	if _, err := node.NewIdentity(t.Context(), cfg, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"trust", "catalog"} {
		if left, _ := filepath.Glob(filepath.Join(dir, name, "*")); len(left) > 0 {
			t.Errorf("NewIdentity() has left %v; want no keys and no replica", left)
		}
	}
	cfg.Trust.Token = newToken(t, f, 1)
	n := f.Add(func(c *node.Config) { *c = cfg })
	f.Settle()
	return n
}

// withOrdinaryMember starts a farm of one trusted node and one ordinary member.
func withOrdinaryMember(t *testing.T) (*testfarm.Farm, *testfarm.Node) {
	t.Helper()
	f := trusted(t, 1)
	if _, err := f.Nodes[0].Admin().InitFarm(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	n := joined(t, f)
	f.Settle()
	return f, n
}

func TestACloneWithANewIdentityCannotActAsTheOriginal(t *testing.T) {
	t.Parallel()
	f, original := withOrdinaryMember(t)
	original.Stop()
	dir := t.TempDir()
	if out, err := exec.Command("cp", "-a", original.Config.DataDir+"/.", dir).CombinedOutput(); err != nil {
		t.Fatalf("copy the data directory: %v: %s", err, out)
	}
	original.Start()
	f.Settle()
	clone := joinWithNewIdentity(t, f, dir)
	thief := withShownCertificate(t, original, privateKeyOf(t, clone))
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return f.Nodes[0].Admin().RevokeNode(ctx, clone.ID())
	})
	if _, err := f.Nodes[0].Attacked(attacker.New(thief)).Trust.GetState(t.Context(), &trustpb.GetStateRequest{}); err == nil {
		t.Error("GetState() with the key of the revoked clone and the certificate of the original = nil; want a refusal")
	}
}

func TestANewIdentityShutsOutTheThiefOfTheOldKey(t *testing.T) {
	t.Parallel()
	f, stolen := withOrdinaryMember(t)
	key := privateKeyOf(t, stolen)
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return f.Nodes[0].Admin().RevokeNode(ctx, stolen.ID())
	})
	stolen.Stop()
	f.Nodes = f.Nodes[:1]
	thief := attacker.New(withShownCertificate(t, joinWithNewIdentity(t, f, stolen.Config.DataDir), key))
	if _, err := f.Nodes[0].Attacked(thief).Trust.GetState(t.Context(), &trustpb.GetStateRequest{}); err == nil {
		t.Error("GetState() with the key of the revoked node = nil; want a refusal")
	}
}
