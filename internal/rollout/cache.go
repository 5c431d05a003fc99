package rollout

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// A cache lists, watches and removes the images on this node's disk.
type cache struct {
	*env
	warmer *Warmer

	walks    chan struct{} // semaphore that guards outlines; see beginWalk
	outlines storedOutlines
}

// storedNames returns the names of this node's stored images, grouped by digest. It also returns the digests, most
// recently resolved first. An untagged manifest is omitted if an index in the same repository lists it. The result is
// incomplete if ctx is cancelled.
func (c *cache) storedNames(ctx context.Context) (names map[oci.Digest][]oci.Image, order []oci.Digest) {
	all := c.deps.Images.Known()
	known := make(map[oci.Image]bool, len(all))
	for _, name := range all {
		known[name] = true
	}

	isIndex := func(d oci.Digest) bool {
		info, _ := c.deps.Store.Stat(d)
		return oci.IsIndexType(info.MediaType)
	}
	for _, name := range slices.Collect(maps.Keys(known)) {
		if name.Tag == "" && !isIndex(name.Digest) {
			continue
		}

		_, _ = readOutlines(func(d oci.Digest) (*outline, error) {
			if d != name.Digest || name.Tag != "" {
				delete(known, name.ByDigest().At(d))
			}
			if !isIndex(d) {
				return nil, oci.ErrNotFound
			}
			return c.outlines.read(ctx, c.deps.Store, d)
		}, []oci.Digest{name.Digest})
	}

	names = make(map[oci.Digest][]oci.Image, len(known))
	for _, name := range all {
		if !known[name] {
			continue
		}
		delete(known, name) // skip later duplicates of this name
		if names[name.Digest] == nil {
			order = append(order, name.Digest)
		}
		names[name.Digest] = append(names[name.Digest], name)
	}

	return names, order
}

// beginWalk waits until no other call is reading stored images. Unless it fails, the caller must call release.
func (c *cache) beginWalk(ctx context.Context) (release func(), _ error) {
	select {
	case c.walks <- struct{}{}:
		return func() { <-c.walks }, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// eachStored calls visit for each image on this node's disk, until ctx is done. The "also" parameter specifies an
// additional image that storedNames might omit. That image is visited only if it is stored.
//
// Any client can fill the cache with huge manifests. To limit memory use, only one call runs at a time, and visit must
// not retain the content.
func (c *cache) eachStored(ctx context.Context, also oci.Image, visit func(names []oci.Image, stored content)) error {
	release, err := c.beginWalk(ctx)
	if err != nil {
		return err
	}
	defer release()

	all, order := c.storedNames(ctx)
	if !also.Digest.IsZero() && c.isStored(also.Digest) {
		if all[also.Digest] == nil {
			order = append(order, also.Digest)
		}
		all[also.Digest] = append(all[also.Digest], also)
	}

	read := func(d oci.Digest) (*outline, error) { return c.outlines.read(ctx, c.deps.Store, d) }
	for _, d := range order {
		stored, _ := readOutlines(read, []oci.Digest{d}) // some platforms may not be cached
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		visit(all[d], stored)
	}

	c.outlines.sweep()
	return context.Cause(ctx)
}

// list returns the images on this node's disk. An image is complete if all layers of at least one platform are stored;
// its Hosts field then contains this node. The "also" parameter specifies an image to list even if it belongs to an
// index.
//
// Callers may truncate the list, so complete images come first, then partial images, and then tags without a manifest.
// Within each group, recently resolved tags come first.
func (c *cache) list(ctx context.Context, also oci.Image) ([]imageapi.Image, error) {
	var complete, partial, tagsOnly []imageapi.Image
	sizes := imageapi.NewSizes()
	err := c.eachStored(ctx, also, func(names []oci.Image, stored content) {
		for d, size := range stored.sizes {
			sizes.Add(names[0].Digest, d, size, c.isStored(d))
		}

		image := c.availability(stored)
		for _, name := range names {
			image.Name = name
			switch {
			case len(image.Hosts) > 0:
				complete = append(complete, image)
			case len(stored.sizes) > 0:
				partial = append(partial, image)
			default:
				tagsOnly = append(tagsOnly, image)
			}
		}
	})

	images := slices.Concat(complete, partial, tagsOnly)
	sizes.Fill(images)
	return images, err
}

// availability returns an image whose Hosts and Receiving fields describe the given content on this node.
func (c *cache) availability(stored content) (image imageapi.Image) {
	if slices.ContainsFunc(stored.images, c.hasAll) {
		image.Hosts = []string{c.deps.Members.Self().ID}
	}
	isReceiving := func(b oci.Descriptor) bool { return c.deps.Transfers.IsReceiving(b.Digest) }
	if slices.ContainsFunc(stored.blobs, isReceiving) {
		image.Receiving = 1
	}
	return image
}

// listHosted is like list, but returns at most the given hosted image. It does not read other images to calculate
// SharedBytes, because the catalog's sizes take precedence.
func (c *cache) listHosted(ctx context.Context, name oci.Image) ([]imageapi.Image, error) {
	release, err := c.beginWalk(ctx)
	if err != nil {
		return nil, err
	}
	defer release()

	if !c.isStored(name.Digest) {
		return nil, nil
	}

	stored := c.storedContent(ctx, name.Digest)
	image := c.availability(stored)
	image.Name = name
	for _, size := range stored.sizes {
		image.Bytes += size
	}
	return []imageapi.Image{image}, context.Cause(ctx)
}

// remove deletes an image and its tags from this node's cache. parts lists the image's manifests and blobs. A part
// stays on disk if another image uses it. If only images in other repositories use such a part, it is unlinked from the
// repository. Otherwise, it is marked private unless it belongs to a public or shared image that this node protects.
//
// If removedAt is not zero, remove leaves the tags and parts that the upstream has supplied since then.
func (c *cache) remove(ctx context.Context, image oci.Image, parts []oci.Digest, removedAt time.Time) error {
	defer c.deps.Images.PauseCopies()()

	isNewer := func(d oci.Digest) bool {
		return !removedAt.IsZero() && c.deps.Images.LinkedAt(image.Repository, d).After(removedAt)
	}
	parts = slices.DeleteFunc(slices.Clone(parts), isNewer)
	unused, unlinked, err := c.unusedByOthers(ctx, image, parts)
	if err != nil {
		return err
	}

	staysOpen := c.partsOfProtectedOpenImages(ctx, image.Repository)
	if slices.Contains(parts, image.Digest) {
		c.deps.Images.ForgetTags(image, removedAt)
	}
	for _, d := range parts {
		switch {
		case isNewer(d): // a pull on this node can confirm a link even while copies are paused
			delete(unused, d)
		case unlinked[d] || d == image.Digest:
			c.deps.Images.RemoveRepoLink(image.Repository, d)
		default:
			c.deps.Images.RetainRepoLink(ctx, image.Repository, d, !staysOpen[d])
		}
	}

	var errs []error
	for d := range unused {
		errs = append(errs, c.deps.Images.Remove(image.Repository, d))
	}
	return errors.Join(errs...)
}

// partsOfProtectedOpenImages returns the manifests and blobs of the public or shared images in repo that this node
// protects from eviction.
func (c *cache) partsOfProtectedOpenImages(ctx context.Context, repo oci.Repository) map[oci.Digest]bool {
	parts := map[oci.Digest]bool{}
	for g := range c.warmer.currentTasks() {
		if g.image.Repository != repo || c.deps.Images.NeedsCredentials(ctx, g.image) {
			continue
		}

		for d := range c.storedContent(ctx, g.image.Digest).sizes {
			parts[d] = true
		}
	}
	return parts
}

// unusedByOthers returns two subsets of parts. The first holds the manifests and blobs that no other image or task on
// this node uses. The second holds those that no other image or task in the same repository uses.
func (c *cache) unusedByOthers(
	ctx context.Context, image oci.Image, parts []oci.Digest,
) (anywhere, inRepository map[oci.Digest]bool, err error) {
	anywhere = map[oci.Digest]bool{}
	for _, d := range parts {
		anywhere[d] = true
	}
	inRepository = maps.Clone(anywhere)

	keep := func(name oci.Image, stored content) {
		for d := range stored.sizes {
			delete(anywhere, d)
			if name.Repository == image.Repository {
				delete(inRepository, d)
			}
		}
	}

	err = c.eachStored(ctx, oci.Image{}, func(names []oci.Image, stored content) {
		for _, name := range names {
			isPart := name.Repository == image.Repository && name.Tag == "" && slices.Contains(parts, name.Digest)
			if !isPart && name.ByDigest() != image.ByDigest() {
				keep(name, stored)
			}
		}
	})

	for g, t := range c.warmer.currentTasks() {
		keep(g.image, t.state().content)
	}

	return anywhere, inRepository, err
}

// watch reports this node's progress on each blob and where the data came from. It does not start downloads.
func (c *cache) watch(image oci.Image, blobs []oci.Digest) *rolloutpb.WatchReply {
	r := &rolloutpb.WatchReply{FromPeers: map[string]int64{}, Limit: c.cfg.DownloadLimit}
	for _, d := range blobs {
		r.Layers = append(r.Layers, c.layerProgress(d))
		for id, bytes := range c.deps.Transfers.BytesBySender(d) {
			r.FromPeers[id] += bytes
		}
	}
	r.FromUpstream = r.FromPeers[""]
	delete(r.FromPeers, "")

	for g, t := range c.warmer.currentTasks() {
		if err := t.state().err; err != nil && g.image == image.ByDigest() && !g.isArtifact() {
			r.Error = errorText(err)
		}
	}

	return r
}

func (c *cache) layerProgress(d oci.Digest) *rolloutpb.WatchReply_Layer {
	if info, err := c.deps.Store.Stat(d); err == nil {
		return &rolloutpb.WatchReply_Layer{Bytes: info.Size}
	}

	layer := &rolloutpb.WatchReply_Layer{Receiving: c.deps.Transfers.IsReceiving(d)}
	if h, ok := c.deps.Transfers.Holding(d); ok {
		layer.Pieces = sections(h.Have)
		for i := h.Have.Next(0); i >= 0; i = h.Have.Next(i + 1) {
			_, n := h.List.Bounds(i)
			layer.Bytes += n
		}
	}

	return layer
}

// sections encodes a piece bitmap in the format of imageapi.LayerProgress.Pieces. It divides the pieces into sections
// and returns one digit per section, on a scale from 0 (empty) to 9 (complete).
func sections(have *piece.Bitmap) string {
	digits := make([]byte, min(have.Len(), imageapi.MaxSections))
	for s := range digits {
		first := s * have.Len() / len(digits)
		end := (s + 1) * have.Len() / len(digits)
		count := 0
		for i := first; i < end; i++ {
			if have.Has(i) {
				count++
			}
		}

		digits[s] = "0123456789"[9*count/(end-first)]
	}
	return string(digits)
}
