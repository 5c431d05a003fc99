package testfarm_test

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/transfer/piece"
)

// leaveForgedPiece stops a node, and puts a partial blob on its disk whose first piece and piece list are false.
func leaveForgedPiece(t *testing.T, n *testfarm.Node, d oci.Digest, size int64) {
	t.Helper()
	n.Stop()
	cfg := blobstore.Default(n.Config.DataDir)
	cfg.Issuer = n.ID()
	store, err := blobstore.Open(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	list, forged := piece.Issue(d, size, piece.SizeFor(size), n.ID()), make([]byte, piece.SizeFor(size))
	p, err := store.OpenPartial(list)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	if err := piece.NewHasher(list).Piece(forged); err != nil {
		t.Fatal(err)
	}
	if err := p.WritePiece(0, forged); err != nil {
		t.Fatal(err)
	}
}

// partialFiles returns how many files of partial blobs a node has.
func partialFiles(t *testing.T, n *testfarm.Node) int {
	t.Helper()
	files, err := os.ReadDir(filepath.Join(n.Config.DataDir, "partial"))
	if err != nil {
		t.Fatal(err)
	}
	return len(files)
}

// One node runs during the revocation, and one is off.
func TestNoFalsePieceListOutlastsARevocation(t *testing.T) {
	t.Parallel()
	f := trusted(t, 5)
	layer := image(t, f, 5150, "library/forged", "latest", 4<<20).Layers[0]
	running, off, stolen := f.Nodes[2], f.Nodes[3], f.Nodes[4]
	leaveForgedPiece(t, running, oci.MustDigest(layer.Digest.String()), layer.Size)
	running.Start()
	f.Settle()
	leaveForgedPiece(t, off, oci.MustDigest(layer.Digest.String()), layer.Size)
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return f.Nodes[0].Admin().RevokeNode(ctx, stolen.ID())
	})
	off.Start()
	for _, n := range []*testfarm.Node{running, off} {
		f.Eventually("a disk without partial blobs at "+n.ID(), func() bool {
			return slices.Contains(n.MustStatus().Trust.Revoked, stolen.ID()) && partialFiles(t, n) == 0
		})
	}
	for _, n := range []*testfarm.Node{running, off} {
		if err := n.Pull(t.Context(), "library/forged", layer.Digest); err != nil {
			t.Errorf("first pull at %s after the revocation = %v; want the layer", n.ID(), err)
		}
	}

	// The revocation stays in the trust state, but must not cost the pieces of later downloads.
	leaveForgedPiece(t, running, oci.FromBytes(oci.SHA256, []byte("later")), layer.Size)
	running.Start()
	if partialFiles(t, running) == 0 {
		t.Error("a restart has deleted a partial blob from after the revocation")
	}
}

// The first node has no `join`, and the old gossip key lets it meet only the revoked node.
func TestARevokedNodeCannotKeepANodeThatWasOffFromItsFarm(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	token := newToken(t, f, 3)
	for range 3 {
		f.Add(func(c *node.Config) { c.Trust.Mode, c.Trust.Token, c.Gossip.HoldDown = trust.Auto, token, time.Second })
	}
	f.Settle()
	f.SettleCatalog(f.Nodes...)
	first, operator, stolen := f.Nodes[0], f.Nodes[1], f.Nodes[3]
	withQuorum(t, f, func(ctx context.Context) (any, error) {
		return operator.Admin().SetTrusted(ctx, stolen.ID(), false)
	})
	f.SettleCatalog(f.Nodes[:3]...)
	first.Stop()
	epoch := operator.MustStatus().Trust.Epoch
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return operator.Admin().RevokeNode(ctx, stolen.ID())
	})
	f.Eventually("the revocation and the three steps of the rotation", func() bool { return operator.MustStatus().Trust.Epoch >= epoch+4 })
	for _, n := range f.Nodes[1:3] {
		f.Eventually("a ring without the first node", func() bool { _, members := n.Ring(); return members == 2 })
	}
	stolen.Stop() // after this start its gossip names no other member
	stolen.StartWithSeeds(first.Config.Gossip.Listen)
	first.StartWithSeeds()
	f.Eventually("the revocation at the first node", func() bool { return slices.Contains(first.MustStatus().Trust.Revoked, stolen.ID()) })
}

// Both have the old gossip key, so they meet each other and the revoked node.
func TestARevokedNodeCannotKeepTwoTrustedNodesThatWereOffFromTheirFarm(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	token := newToken(t, f, 5)
	for range 5 {
		f.Add(func(c *node.Config) { c.Trust.Mode, c.Trust.Token, c.Gossip.HoldDown = trust.Auto, token, time.Second })
		f.Settle() // the last node finds no trusted place
	}
	f.SettleCatalog(f.Nodes[:5]...)
	off, operator, stolen := f.Nodes[:2], f.Nodes[2], f.Nodes[5]
	for _, n := range off {
		n.Stop()
	}
	epoch := operator.MustStatus().Trust.Epoch
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return operator.Admin().RevokeNode(ctx, stolen.ID())
	})
	f.Eventually("the revocation and the three steps of the rotation", func() bool { return operator.MustStatus().Trust.Epoch >= epoch+4 })
	for _, n := range f.Nodes[2:5] {
		f.Eventually("a ring without the nodes that are off", func() bool { _, members := n.Ring(); return members == 3 })
	}
	stolen.Stop() // after this start its gossip names no other member
	stolen.StartWithSeeds(off[0].Config.Gossip.Listen, off[1].Config.Gossip.Listen)
	off[0].StartWithSeeds()
	off[1].StartWithSeeds(off[0].Config.Gossip.Listen)
	for _, n := range off {
		f.Eventually("the revocation at a node that was off", func() bool { return slices.Contains(n.MustStatus().Trust.Revoked, stolen.ID()) })
	}
}
