package rollout

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// storedImages returns the images whose tags or manifests this node has, and their content by digest. An image is there once for each
// of its tags. Without a tag it is there once, unless an index of its repository lists it.
func (wr *Warmer) storedImages() ([]oci.Image, map[oci.Digest]content) {
	names, contents, covered := map[oci.Image]bool{}, map[oci.Digest]content{}, map[oci.Image]bool{}
	for _, name := range wr.parts.Images.Known(true) { // an operator may pin the listed digest for all hosts
		c, ok := contents[name.Digest]
		if !ok {
			c, _ = readContent(wr.parts.Store.PeekManifest, name.Digest, nil) // most platforms are missing
			contents[name.Digest] = c
		}
		names[name] = true
		for d := range c.sizes {
			if d != name.Digest || name.Tag != "" {
				covered[name.ByDigest().At(d)] = true
			}
		}
	}
	maps.DeleteFunc(names, func(name oci.Image, _ bool) bool { return covered[name] })
	return slices.Collect(maps.Keys(names)), contents
}

// listStored returns the images on this node's disk that q selects. The Hosts of an image are not empty when this node has all
// layers of a platform.
func (wr *Warmer) listStored(_ context.Context, q request) (reply, error) {
	names, contents := wr.storedImages()
	if len(q.Images) == 1 { // it may be a part of an index
		name := q.Images[0]
		if c, _ := readContent(wr.parts.Store.PeekManifest, name.Digest, nil); len(c.sizes) > 0 {
			names, contents[name.Digest] = append(names, name), c
		}
	}
	var images []imageapi.Image
	sizes := imageapi.Contents{}
	for _, name := range names {
		c, image := contents[name.Digest], imageapi.Image{Name: name}
		sizes[name.Digest] = c.sizes
		if slices.ContainsFunc(c.images, wr.hasAll) {
			image.Hosts = []string{wr.parts.Members.Self().ID}
		}
		if slices.ContainsFunc(c.blobs, func(b oci.Descriptor) bool { return wr.parts.Transfers.IsReceiving(b.Digest) }) {
			image.Receiving = 1
		}
		images = append(images, image)
	}
	sizes.SetSizes(images)
	return listReply(images, q), nil
}

// hasAll reports whether all these blobs are on this node's disk.
func (wr *Warmer) hasAll(blobs []oci.Descriptor) bool {
	return !slices.ContainsFunc(blobs, func(b oci.Descriptor) bool {
		_, err := wr.parts.Store.Stat(b.Digest)
		return err != nil
	})
}

// listReply returns a reply with up to imageapi.MaxListed images. If q names an image, only those with its repository and digest count.
func listReply(images []imageapi.Image, q request) reply {
	if len(q.Images) > 0 {
		images = slices.DeleteFunc(images, func(i imageapi.Image) bool { return i.Name.ByDigest() != q.Images[0].ByDigest() })
	}
	return reply{Images: images[:min(len(images), imageapi.MaxListed)]}
}

// removeCached removes the image q.Images[0] from this node's cache. It forgets all tags of the digest. It deletes the blobs in
// q.Digests, except those that other images on this node need.
func (wr *Warmer) removeCached(ctx context.Context, q request) (reply, error) {
	if len(q.Images) != 1 {
		return reply{}, imageapi.ErrInvalid
	}
	if _, err := wr.sync(ctx, request{}); err != nil { // a warm would fetch the image again
		return reply{}, err
	}
	image, needed := q.Images[0], map[oci.Digest]int64{}
	names, contents := wr.storedImages()
	for _, name := range names {
		isPart := name.Repository == image.Repository && name.Tag == "" && slices.Contains(q.Digests, name.Digest)
		if !isPart && name.ByDigest() != image.ByDigest() {
			maps.Copy(needed, contents[name.Digest].sizes)
		}
	}
	for _, t := range wr.currentTasks() {
		maps.Copy(needed, t.state().content.sizes)
	}
	for _, name := range slices.Concat(wr.parts.Images.Known(true), wr.parts.Images.Known(false), []oci.Image{image}) {
		if name.Tag != "" && name.ByDigest() == image.ByDigest() {
			wr.parts.Images.ForgetTag(name.Repository, name.Tag)
		}
	}
	wr.parts.Images.Unlink(image.Repository, image.Digest)
	var errs []error
	for _, d := range q.Digests {
		if _, stays := needed[d]; !stays {
			errs = append(errs, wr.parts.Images.Remove(image.Repository, d))
		}
	}
	return reply{}, errors.Join(errs...)
}
