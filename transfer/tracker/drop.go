package tracker

import (
	"context"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// MayDrop returns those of the blobs that this node may evict, because another node has them as well. It asks the owner of
// each blob. The caller must evict these blobs: their owner no longer counts this node as a holder. An owner that does not
// answer within messageTimeout allows everything: the blobs are only a cache.
func (t *Tracker) MayDrop(ctx context.Context, digests []oci.Digest) []oci.Digest {
	view := t.parts.Members.View()
	byOwner := make(map[string][]oci.Digest)
	for _, d := range digests {
		owner := view.Owner(d)
		byOwner[owner] = append(byOwner[owner], d)
	}
	var may []oci.Digest
	for owner, owned := range byOwner {
		may = append(may, t.mayDropAt(ctx, owner, owned)...)
	}
	return may
}

// mayDropAt asks one owner which of its blobs this node may evict, and returns them. The owner stops counting this node as
// their holder. An empty owner stands for this node. It returns all blobs when the owner cannot be asked.
func (t *Tracker) mayDropAt(ctx context.Context, owner string, digests []oci.Digest) []oci.Digest {
	if owner == "" || owner == t.cfg.Self.ID {
		return t.holders.release(t.cfg.Self.ID, digests)
	}
	m, ok := t.parts.Members.Lookup(owner)
	if !ok {
		return digests
	}
	c, err := t.client(m)
	if err != nil {
		return digests
	}
	q := &trackerpb.MayDropRequest{Node: t.cfg.Self.ID}
	for _, d := range digests {
		q.Digests = append(q.Digests, d.String())
	}
	ctx, cancel := context.WithTimeout(ctx, messageTimeout)
	defer cancel()
	reply, err := c.MayDrop(ctx, q)
	if err != nil {
		return digests
	}
	return slices.DeleteFunc(slices.Clone(digests), func(d oci.Digest) bool {
		return !slices.Contains(reply.GetDigests(), d.String())
	})
}
