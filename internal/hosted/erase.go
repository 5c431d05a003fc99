package hosted

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Identify returns image with the digest that its tag has now, or had when it was deleted. Erasing cannot be undone, so
// Identify returns imageapi.ErrRefused if there are several. isLive reports whether the repository has the manifest.
//
// The caller must delete a live image before Erase, so Identify also returns imageapi.ErrRefused if it is part of
// another image, deleted or not. Identify must be called on the catalog leader.
func (r *Registry) Identify(ctx context.Context, image oci.Image) (_ oci.Image, isLive bool, _ error) {
	v, err := r.catalog.Content(ctx)
	if err != nil {
		return image, false, err
	}

	t := r.trashOf(v, r.StorageOf(image.Repository).Path)
	if image, err = t.identify(image); err != nil || !t.isLive(image.Digest) {
		return image, false, err
	}
	if g := t.erasureOf(image); g.isPart[image.Digest] {
		err = g.checkNotKept(image)
	}
	return image, true, err
}

// identify returns image with a digest instead of its tag.
func (t *trash) identify(image oci.Image) (oci.Image, error) {
	if image.Tag == "" {
		return image, nil
	}

	var digests []oci.Digest
	if tag, ok := t.v.Tag(t.repo.Path, image.Tag); ok && matches(image, tag) {
		digests = append(digests, tag.Digest)
	}
	for _, tag := range t.tags {
		if matches(image, tag.tag()) && !slices.Contains(digests, tag.Digest) {
			digests = append(digests, tag.Digest)
		}
	}

	switch len(digests) {
	case 0:
		return image, errNotErasable(image)
	case 1:
		return image.At(digests[0]).ByDigest(), nil
	}
	return image, fmt.Errorf("%w: %s has had %d images: specify one of the digests %s",
		imageapi.ErrRefused, image, len(digests), digests)
}

func errNotErasable(image oci.Image) error {
	return fmt.Errorf("%s: %w among the hosted, imported and deleted images", image, oci.ErrNotFound)
}

// Erase makes the deletion of image permanent. It includes the platforms and signatures that no other image needs, even
// if a client has left them in the repository. image must be a result of Identify that is no longer live. Erase returns
// the digests of the image's manifests and blobs. Those that no other image needs stay on disk until RemoveFreed runs.
//
// Erase must be called on the catalog leader. It returns imageapi.ErrRefused if another deleted image needs this one.
// It can be called again for an image that is already erased.
func (r *Registry) Erase(ctx context.Context, image oci.Image) (parts []oci.Digest, err error) {
	err = r.transact(ctx, func(v catalog.View) (actions []catalog.Action, _ error) {
		t := r.trashOf(v, r.StorageOf(image.Repository).Path)
		if t.isLive(image.Digest) {
			return nil, fmt.Errorf("%w: %s has just been pushed or restored", imageapi.ErrRefused, image)
		}

		all := readDeletions(v, state.DeletedKeys+t.repo.Path+"@")
		isRestorable := t.deletions[image.Digest] != nil
		if !isRestorable { // it may have expired or been freed, but still be on some disks
			for _, d := range all {
				if !t.isLive(d.digest) {
					t.deletions[d.digest] = d
				}
			}
		}
		if t.deletions[image.Digest] == nil {
			return nil, errNotErasable(image)
		}

		g := t.erasureOf(image)
		if err := g.checkNotKept(image); err != nil && isRestorable {
			return nil, err
		}

		// Delete the leftovers like any other manifest, because a deletion also tells servers what they may remove.
		rm := g.removal(imageapi.ByOperator, nil)
		rm.manifests = slices.DeleteFunc(rm.manifests, func(m *catalog.Manifest) bool {
			return !t.isLive(m.Descriptor.Digest)
		})
		rm.isFinal = true

		found := map[oci.Digest]bool{}
		g.markReachable(image.Digest, found)
		for _, d := range slices.Collect(maps.Keys(found)) {
			for _, blob := range g.byDigest[d].Blobs {
				found[blob] = true
			}
		}
		parts = slices.Collect(maps.Keys(found))

		isErased := func(d oci.Digest) bool { return g.byDigest[d] != nil && g.kept[d] == "" }
		for _, d := range all {
			if isErased(d.digest) && !t.isLive(d.digest) {
				actions = append(actions, d.free()...)
			}
		}
		for _, tag := range readDeletedTags(v, deletedTagKeys+t.repo.Path+"@") {
			if isErased(tag.Digest) {
				actions = append(actions, forget(tag.stored)...)
			}
		}
		return withEvent(append(r.undoably(v, rm), actions...), audit.New(ctx, audit.Erase, image)), nil
	})
	return parts, err
}

// erasureOf returns the graph of the live and deleted content, in which everything is kept that outlasts the erasure of
// image.
func (t *trash) erasureOf(image oci.Image) *graph {
	g := t.withLiveContent()
	g.keepAllBut(image)
	g.keepFormerImages(image.Digest, readPushes(slices.Collect(t.v.Settings(pushKeyPrefix(t.repo.Path), ""))))
	return g
}

// withLiveContent returns the graph of the repository as if the deleted manifests and signature tags were still there.
func (t *trash) withLiveContent() *graph {
	live := newGraph(t.v, t.repo)
	tags := live.tags
	for _, tag := range t.tags {
		if t.deletions[subjectOfTag(tag.tag())] != nil || t.isLive(subjectOfTag(tag.tag())) {
			tags = append(tags, tag.tag())
		}
	}

	deleted := manifestsOf(slices.Collect(maps.Values(t.deletions)))
	for _, m := range deleted { // a part that was deleted long before its manifest still has its own deletion
		m.Blobs = append(m.Blobs, t.deletions[m.Descriptor.Digest].parts(state.PartAbsent)...)
	}

	g := graphOf(t.repo, append(live.manifests, deleted...), tags)
	if _, isImport := oci.ImportedAt(t.repo.Path); !isImport { // a pin may refer to the same image at the upstream
		g.pins = live.pins
	}
	return g
}

// EraseDeleted makes all deletions permanent. The data stays on disk until RemoveFreed runs. EraseDeleted must be
// called on the catalog leader.
func (r *Registry) EraseDeleted(ctx context.Context) error {
	return r.transact(ctx, func(v catalog.View) (actions []catalog.Action, _ error) {
		for _, d := range readDeletions(v, state.DeletedKeys) {
			actions = append(actions, d.free()...)
		}
		actions = append(actions, forget(slices.Collect(v.Settings(deletedTagKeys, ""))...)...)

		e := audit.New(ctx, audit.Erase).Because("all deleted images")
		for _, d := range r.deleted(v) {
			e.Images = append(e.Images, d.Name)
		}
		return withEvent(actions, e), nil
	})
}
