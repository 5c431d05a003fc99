package node

import (
	"context"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A copiesCatalog implements copies.Catalog.
type copiesCatalog struct {
	catalog *catalog.Catalog
	guard   *hosted.CatalogGuard
}

// ID returns the ID of the catalog that this node uses now.
func (c copiesCatalog) ID() string { return c.catalog.ID() }

// Accepted reports whether the hosted blobs on this node belong to the catalog that it uses now.
func (c copiesCatalog) Accepted() bool { return c.guard.Check(c.catalog.ID()) == nil }

// Linked reports for each digest whether any repository links it. It fails when the catalog has no quorum, and when it is not
// the catalog to which the hosted blobs on this node belong.
func (c copiesCatalog) Linked(ctx context.Context, digests []oci.Digest) ([]bool, error) {
	if err := c.guard.Check(c.catalog.ID()); err != nil {
		return nil, err
	}
	return c.catalog.HoldsAll(ctx, digests, false)
}

// Notes returns the recovery notes of those digests that are manifests. The replica of this node answers, or a voter
// when this node keeps none, so the latest writes may be missing. It fails with catalog.ErrNoQuorum when no voter
// answers, and with oci.ErrTooLarge for more than 1,000 digests.
func (c copiesCatalog) Notes(ctx context.Context, digests []oci.Digest) (map[oci.Digest][]byte, error) {
	described, err := c.catalog.Notes(ctx, digests, true)
	if err != nil {
		return nil, err
	}
	notes := make(map[oci.Digest][]byte, len(described))
	for d, found := range described {
		notes[d] = state.EncodeNote(found)
	}
	return notes, nil
}

// MergeNotes returns one recovery note with the contents of both. It ignores a note that cannot be decoded.
func (c copiesCatalog) MergeNotes(old, note []byte) []byte { return state.MergeNotes(old, note) }

// lateMirror passes calls to the node's mirror, which is created after the packages that call it. It implements hosted.Links and
// tracker.Documents.
type lateMirror struct{ n *Node }

// Add records that a repository contains a blob of this size.
func (l lateMirror) Add(repo oci.Repository, d oci.Digest, size int64) {
	l.n.mirror.AddLink(repo, d, size)
}

// Remove deletes the record that a repository contains a blob.
func (l lateMirror) Remove(repo oci.Repository, d oci.Digest) { l.n.mirror.RemoveLink(repo, d) }

// Find reports whether a repository contains a blob, and returns the blob's size.
func (l lateMirror) Find(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, found bool) {
	return l.n.mirror.FindLink(ctx, repo, d)
}

// Document answers another node's question about an upstream, such as the digest of a tag. It fails with an error of package
// oci when the upstream refuses or does not answer.
func (l lateMirror) Document(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	return l.n.mirror.Document(ctx, q)
}
