package testfarm_test

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/node"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// One voter is off while a sixth trusted node, which has never voted, loses its trust. After a power cut, that voter starts first.
// docs/security.md lists this limit.
func TestAFormerlyTrustedNodeGetsTheCAFromAVoterThatStartsAlone(t *testing.T) {
	t.Parallel()
	f := trusted(t, 5)
	operator, off := f.Nodes[0], f.Nodes[3]
	for _, n := range f.Nodes {
		f.Eventually("the CA at a voter", func() bool { return hasSealKey(n) })
	}
	token := newToken(t, f, 1)
	stolen := f.Add(func(c *node.Config) { c.Trust.Mode, c.Trust.Token = trust.Auto, token })
	f.Settle()
	setTrusted := func(trusted bool) {
		withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
			return operator.Admin().SetTrusted(ctx, stolen.ID(), trusted)
		})
	}
	setTrusted(true)
	f.Eventually("the trust at the voter", func() bool { return slices.Contains(off.MustStatus().Trust.Trusted, stolen.ID()) })
	off.Stop()
	setTrusted(false)
	if hasSealKey(stolen) {
		t.Fatal("the sixth node has the CA; want a node that was never a voter")
	}

	thief := stolen.Steal()
	own, err := stolen.Attacked(thief).Peers.Ping(t.Context(), &peerspb.PingRequest{Announcement: []byte{0}})
	catalog, catalogErr := operator.Catalog()
	if err := errors.Join(err, catalogErr); err != nil {
		t.Fatal(err)
	}
	stolen.Stop()
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return operator.Admin().RevokeNode(ctx, stolen.ID())
	})
	for _, n := range f.Nodes {
		n.Stop()
	}
	leader := &falseLeader{id: thief.ID(), catalog: catalog.ID, announcement: own.GetAnnouncement()}
	leader.forge = func(r *trustpb.FarmRecord) {
		r.Epoch += 1000
		if !slices.Contains(r.GetTrusted(), thief.ID()) {
			r.Trusted = append(r.Trusted, thief.ID())
		}
	}
	if leader.victim, err = thief.Dial(off.Config.PeerListen); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = leader.victim.Close() }()
	leader.serve(t, thief, stolen.Config.PeerListen)

	off.Start()
	f.Eventually("the key of the CA at the revoked node", func() bool {
		leader.victim.ResetConnectBackoff()
		_, _ = leader.victim.Peers.Ping(t.Context(), &peerspb.PingRequest{Announcement: leader.announcement})
		return leader.takeCA(t.Context(), thief) != nil
	})
}
