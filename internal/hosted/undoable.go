package hosted

import (
	"context"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
)

// A removal is a set of tags and manifests that leave one repository together.
type removal struct {
	repo      oci.Repository
	cause     imageapi.Cause
	tags      []catalog.Tag
	manifests []*catalog.Manifest
	isFinal   bool // the removal cannot be undone
	// doubt, if set, returns why the removal of a tag may be a mistake, or nil.
	doubt func(tag string) *imageapi.Doubt
}

// Surround returns the actions that must precede and follow a client's deletion, so that it can be undone. It must be
// called on the leader; see catalog.Observer.
func (r *Registry) Surround(v catalog.View, action catalog.Action) (before, after []catalog.Action) {
	rm := removal{cause: imageapi.ByClient}
	switch do := action.(type) {
	case catalog.DeleteTag:
		rm.repo = r.repository(do.Repository)
		if t, ok := v.Tag(do.Repository, do.Tag); ok {
			rm.tags = append(rm.tags, t)
		}
	case catalog.DeleteManifest:
		rm.repo = r.repository(do.Repository)
		if m, ok := v.Manifest(do.Repository, do.Digest); ok {
			rm.manifests = append(rm.manifests, m)
		}
	case catalog.RemoveRepoLink:
		r.noteUnlinked(r.repository(do.Repository), do.Digest)
		return r.recordBlob(v, do.Repository, do.Digest), nil
	}
	return r.record(v, rm), r.unlink(v, rm)
}

// recordBlob returns the actions that keep blob d, if it is part of an image in the repository.
func (r *Registry) recordBlob(v catalog.View, repository string, d oci.Digest) []catalog.Action {
	link, _ := v.RepoLink(repository, d)
	_, isManifest := v.Manifest(repository, d)
	if link.Index == 0 || !link.Used || isManifest {
		return nil
	}
	return blobDeletion(repository, d, link.Size).store(v)
}

// undoably returns the actions that perform rm so that it can be undone. A transaction may be interrupted between any
// two actions, so the records come first.
func (r *Registry) undoably(v catalog.View, rm removal) []catalog.Action {
	return slices.Concat(r.record(v, rm), rm.actions(), r.unlink(v, rm))
}

// actions returns the actions that delete the tags and manifests. Indexes are deleted first, so that clients never see
// an index with missing children.
func (rm removal) actions() (actions []catalog.Action) {
	for _, t := range rm.tags {
		actions = append(actions, catalog.DeleteTag{Repository: rm.repo.Path, Tag: t.Name})
	}

	for _, indexes := range []bool{true, false} {
		for _, m := range rm.manifests {
			if d := m.Descriptor; oci.IsIndexType(d.MediaType) == indexes {
				actions = append(actions, catalog.DeleteManifest{Repository: rm.repo.Path, Digest: d.Digest})
			}
		}
	}
	return actions
}

// record returns the actions that store a deletion for each manifest, and a deletedTag for each tag that disappears.
func (r *Registry) record(v catalog.View, rm removal) (actions []catalog.Action) {
	if len(rm.tags)+len(rm.manifests) == 0 {
		return nil
	}

	now := time.Now().UTC()
	g := newGraph(v, rm.repo) // it has the original log indexes of restored content
	removed := map[oci.Image]bool{}
	for _, t := range rm.tags {
		removed[oci.Image{Tag: t.Name}] = true
	}

	for _, m := range rm.manifests {
		d := m.Descriptor.Digest
		removed[oci.Image{Digest: d}] = true

		one := deletion{Time: now, Cause: rm.cause, repository: rm.repo.Path, digest: d}
		one.Manifest = &deletedDetails{m.Descriptor, m.Subject, m.Annotations, g.byDigest[d].Index}
		if len(m.Descriptor.ArtifactType) > maxKeptTypeBytes {
			one.Manifest.Descriptor.ArtifactType = ""
		}
		if one.Freed = rm.isFinal; one.Freed {
			one.Manifest.Annotations = nil
		}
		one.Parts = []state.DeletedPart{{Digest: d, Kind: state.PartStored, Size: m.Descriptor.Size}}
		for _, part := range m.Blobs {
			one.Parts = append(one.Parts, r.describePart(v, rm.repo.Path, part))
		}
		actions = append(actions, one.store(v)...)
	}

	for _, t := range g.tags {
		disappears := removed[oci.Image{Tag: t.Name}] || removed[oci.Image{Digest: t.Digest}]
		if rm.isFinal || !disappears {
			continue
		}

		tag := deletedTag{
			Repository: rm.repo.Path,
			Name:       t.Name,
			Digest:     t.Digest,
			Index:      t.Index,
			Time:       now,
			Cause:      rm.cause,
		}
		if pin, _ := v.Pin(nameOf(rm.repo).String() + ":" + t.Name); pin.Digest == t.Digest {
			tag.Pinned = true
			tag.PinnedUntil = pin.Until
		}
		if rm.doubt != nil && subjectOfTag(t).IsZero() {
			tag.Doubt = rm.doubt(t.Name)
		}
		actions = append(actions, tag.store())
	}

	return actions
}

// describePart describes content that a manifest references, at the time when that manifest is deleted.
func (r *Registry) describePart(v catalog.View, repository string, d oci.Digest) state.DeletedPart {
	if _, ok := v.Manifest(repository, d); ok {
		return state.DeletedPart{Digest: d, Kind: state.PartChild}
	}
	if link, ok := v.RepoLink(repository, d); ok {
		return state.DeletedPart{Digest: d, Kind: state.PartStored, Size: link.Size}
	}

	switch earlier := r.cfg.restorable(v, repository, d); {
	case earlier == nil || time.Since(earlier.Time) > sameOperation:
		return state.DeletedPart{Digest: d, Kind: state.PartAbsent}
	case earlier.Manifest == nil:
		return state.DeletedPart{Digest: d, Kind: state.PartStored, Size: sizes(earlier)[d]}
	}
	return state.DeletedPart{Digest: d, Kind: state.PartChild}
}

// unlink returns the actions that remove the links that only rm's manifests use, so that clients can no longer read
// these blobs. A push in progress may need them; see Registry.relink.
func (r *Registry) unlink(v catalog.View, rm removal) (actions []catalog.Action) {
	if len(rm.manifests) == 0 {
		return nil
	}

	removed := map[oci.Digest]bool{}
	var blobs []oci.Digest
	for _, m := range rm.manifests {
		removed[m.Descriptor.Digest] = true
		r.noteUnlinked(rm.repo, m.Descriptor.Digest)
		blobs = append(append(blobs, m.Descriptor.Digest), m.Blobs...) // a manifest can also be uploaded as a blob
	}

	skipped := map[oci.Digest]bool{}
	for m := range v.Manifests(rm.repo.Path) {
		for _, d := range m.Blobs {
			skipped[d] = skipped[d] || !removed[m.Descriptor.Digest]
		}
	}

	for _, d := range blobs {
		if _, isLinked := v.RepoLink(rm.repo.Path, d); !isLinked || skipped[d] {
			continue
		}

		skipped[d] = true
		r.noteUnlinked(rm.repo, d)
		actions = append(actions, catalog.RemoveRepoLink{Repository: rm.repo.Path, Digest: d, IfUnused: true})
		old := readDeletions(v, deletionKeys(rm.repo.Path, d))
		if len(old) > 0 && old[0].Manifest == nil && !removed[d] {
			actions = append(actions, forget(old[0].stored...)...) // the blob has come back since a client deleted it
		}
	}
	return actions
}

func (r *Registry) noteUnlinked(repo oci.Repository, d oci.Digest) {
	r.unlinked.Store(oci.Image{Repository: repo, Digest: d}, true)
	chans.Notify(r.newUnlinked)
}

// AwaitUnlinked blocks until this node, as the catalog leader, deletes manifests or blobs, or until ctx is done. It
// returns those that it has not returned before. Their deletion may not have been committed yet.
func (r *Registry) AwaitUnlinked(ctx context.Context) (links []oci.Image) {
	select {
	case <-ctx.Done():
	case <-r.newUnlinked:
	}

	for link := range r.unlinked.Range {
		r.unlinked.Delete(link)
		links = append(links, link.(oci.Image))
	}
	return links
}
