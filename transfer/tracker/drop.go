package tracker

import (
	"context"
	"slices"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// MayDrop returns the blobs that this node may evict because their owners know of another copy. The owners stop listing
// this node as a holder, so the caller must either evict the blobs or call BlobChanged. If an owner does not respond
// within timing.Connect, the result includes all of that owner's digests, since the local blobs are only cached copies.
func (t *Tracker) MayDrop(ctx context.Context, digests []oci.Digest) []oci.Digest {
	p := t.placement()
	byOwner := make(map[string][]oci.Digest)
	for _, d := range digests {
		owner := p.owner(d)
		byOwner[owner] = append(byOwner[owner], d)
	}

	var droppable []oci.Digest
	for owner, owned := range byOwner {
		droppable = append(droppable, t.mayDropAt(ctx, owner, owned)...)
	}
	return droppable
}

// mayDropAt implements MayDrop for the blobs of one owner. If owner is empty, this node acts as the owner.
func (t *Tracker) mayDropAt(ctx context.Context, owner string, digests []oci.Digest) []oci.Digest {
	if owner == "" || owner == t.cfg.Self.ID {
		return t.release(t.cfg.Self.ID, digests)
	}

	m, ok := t.deps.Members.Lookup(owner)
	if !ok || t.isGone(owner) {
		return digests
	}
	c, err := t.client(m)
	if err != nil {
		return digests
	}

	q := &trackerpb.MayDropRequest{Node: t.cfg.Self.ID, Digests: oci.Strings(digests)}
	ctx, cancel := context.WithTimeout(ctx, timing.Connect)
	defer cancel()
	reply, err := c.MayDrop(ctx, q)
	if err != nil {
		return digests
	}

	return slices.DeleteFunc(slices.Clone(digests), func(d oci.Digest) bool {
		return !slices.Contains(reply.GetDigests(), d.String())
	})
}

// release implements the owner's side of MayDrop. It returns the blobs that holder may evict.
func (t *Tracker) release(holder string, digests []oci.Digest) []oci.Digest {
	var droppable []oci.Digest
	for _, d := range digests {
		storedHere := holder != t.cfg.Self.ID && t.isStored(d)
		if t.holders.release(d, holder, storedHere) {
			droppable = append(droppable, d)
		}
	}
	return droppable
}

func (t *Tracker) isStored(d oci.Digest) bool {
	_, err := t.deps.Store.Stat(d)
	return err == nil
}
