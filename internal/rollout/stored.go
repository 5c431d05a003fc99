package rollout

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// maxRereadBytes is how many bytes of manifests one list reads again for further indexes. A member can make this node cache many indexes
// of the same huge manifests.
const maxRereadBytes = 8 << 20

// limitRereads returns a reader that reads each manifest twice for free: as an image, and as a part of one index. After maxRereadBytes,
// further reads of such a manifest fail with oci.ErrTooLarge.
func limitRereads(read manifestReader) manifestReader {
	reads, left := map[oci.Digest]int{}, maxRereadBytes
	return func(d oci.Digest) (string, []byte, error) {
		reads[d]++
		again := reads[d] > 2
		if again && left <= 0 {
			return "", nil, oci.ErrTooLarge
		}
		mediaType, raw, err := read(d)
		if again {
			left -= len(raw)
		}
		return mediaType, raw, err
	}
}

// storedImages returns the images whose tags or manifests this node has, and their content by digest. An image is there once for each
// of its tags. Without a tag it is there once, unless an index of its repository lists it. See limitRereads for content that may be
// incomplete.
func (a *Agent) storedImages() ([]oci.Image, map[oci.Digest]content) {
	names, contents, covered := map[oci.Image]bool{}, map[oci.Digest]content{}, map[oci.Image]bool{}
	read := limitRereads(a.parts.Store.PeekManifest)
	for _, name := range a.parts.Images.Known(true) { // an operator may pin the listed digest for all hosts
		c, ok := contents[name.Digest]
		if !ok {
			c, _ = readContent(read, name.Digest, nil) // most platforms are missing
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

// listStored answers ListStored. The Hosts of an image are not empty when this node has all layers of a platform. It never fails.
func (a *Agent) listStored(_ context.Context, q request) (reply, error) {
	names, contents := a.storedImages()
	if len(q.Images) == 1 { // it may be a part of an index
		name := q.Images[0]
		if c, _ := readContent(a.parts.Store.PeekManifest, name.Digest, nil); len(c.sizes) > 0 {
			names, contents[name.Digest] = append(names, name), c
		}
	}
	var images []imageapi.Image
	sizes := imageapi.Contents{}
	for _, name := range names {
		c, image := contents[name.Digest], imageapi.Image{Name: name}
		if sizes[name.Digest] = c.sizes; slices.ContainsFunc(c.images, a.hasAll) {
			image.Hosts = []string{a.parts.Members.Self().ID}
		}
		if slices.ContainsFunc(c.blobs, func(b oci.Descriptor) bool { return a.parts.Transfers.IsReceiving(b.Digest) }) {
			image.Receiving = 1
		}
		images = append(images, image)
	}
	sizes.SetSizes(images)
	return listReply(images, q), nil
}

// hasAll reports whether all these blobs are on this node's disk.
func (a *Agent) hasAll(blobs []oci.Descriptor) bool {
	return !slices.ContainsFunc(blobs, func(b oci.Descriptor) bool {
		_, err := a.parts.Store.Stat(b.Digest)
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

// removeCached answers RemoveCached for the only one of q.Images. It forgets all tags of the digest. It deletes the blobs in q.Digests,
// except those that other images on this node need. It fails when the plan cannot be read, and when the disk fails.
func (a *Agent) removeCached(ctx context.Context, q request) (reply, error) {
	if len(q.Images) != 1 {
		return reply{}, imageapi.ErrInvalid
	}
	if _, err := a.sync(ctx, request{}); err != nil { // a warm would fetch the image again
		return reply{}, err
	}
	image, needed := q.Images[0], map[oci.Digest]int64{}
	names, contents := a.storedImages()
	for _, name := range names {
		isPart := name.Repository == image.Repository && name.Tag == "" && slices.Contains(q.Digests, name.Digest)
		if !isPart && name.ByDigest() != image.ByDigest() {
			maps.Copy(needed, contents[name.Digest].sizes)
		}
	}
	for _, t := range a.currentTasks() {
		maps.Copy(needed, t.state().content.sizes)
	}
	for _, name := range slices.Concat(a.parts.Images.Known(true), a.parts.Images.Known(false), []oci.Image{image}) {
		if name.Tag != "" && name.ByDigest() == image.ByDigest() {
			a.parts.Images.ForgetTag(name.Repository, name.Tag)
		}
	}
	a.parts.Images.Unlink(image.Repository, image.Digest)
	var errs []error
	for _, d := range q.Digests {
		if _, stays := needed[d]; !stays {
			errs = append(errs, a.parts.Images.Remove(image.Repository, d))
		}
	}
	return reply{}, errors.Join(errs...)
}
