package hosted

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Deleted returns the tags and untagged images that Restore accepts, most recently deleted first. It must be called on
// a server.
func (r *Registry) Deleted(ctx context.Context) ([]imageapi.Deletion, error) {
	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return nil, err
	}
	return r.deleted(v), nil
}

func (r *Registry) deleted(v catalog.View) (all []imageapi.Deletion) {
	for _, t := range r.trashes(v) {
		all = append(all, r.list(t)...)
	}
	slices.SortStableFunc(all, func(a, b imageapi.Deletion) int { return b.Time.Compare(a.Time) })
	return all
}

func (r *Registry) list(t *trash) (list []imageapi.Deletion) {
	g := t.graph()
	add := func(tag string, d oci.Digest, at time.Time, cause imageapi.Cause) {
		entry := imageapi.Deletion{
			Name:  oci.Image{Repository: nameOf(t.repo), Tag: tag, Digest: d},
			Time:  at,
			Until: at.Add(r.cfg.UndoPeriod),
			Cause: cause,
		}
		for part, size := range sizes(t.reach(g, d, map[oci.Digest]bool{})...) {
			entry.Bytes += size
			entry.Missing = entry.Missing || r.replicas.IsLost(part)
		}
		list = append(list, entry)
	}

	isListed := map[oci.Digest]bool{}
	for _, tag := range t.tags {
		if t.deletions[subjectOfTag(tag.tag())] == nil { // a signature is listed as part of its image
			isListed[tag.Digest] = true
			add(tag.Name, tag.Digest, tag.Time, tag.Cause)
		}
	}
	for _, m := range g.manifests {
		if d := t.deletions[m.Descriptor.Digest]; !isListed[d.digest] && !g.isPart[d.digest] {
			add("", d.digest, d.Time, d.Cause)
		}
	}
	return list
}

// DeletedDigests returns the digests of the deleted manifests and blobs of a hosted or upstream repository, according
// to this server's catalog replica.
func (r *Registry) DeletedDigests(repo oci.Repository) (digests []oci.Digest) {
	for s := range r.catalog.Local().Settings(state.DeletedKeys+r.StorageOf(repo).Path+"@", "") {
		digests = append(digests, digestInKey(s.Key))
	}
	return digests
}

// RestorableUntil returns until when Restore accepts image, which must have a digest. It returns the zero time if image
// cannot be restored, or if the catalog cannot be read. It must be called on a server.
func (r *Registry) RestorableUntil(ctx context.Context, image oci.Image) time.Time {
	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return time.Time{}
	}
	_, at, _ := r.trashOf(v, r.StorageOf(image.Repository).Path).find(image)
	if at.IsZero() {
		return at
	}
	return at.Add(r.cfg.UndoPeriod)
}

// find returns the digest of the most recently deleted image that matches the given tag and digest, and the time of
// that deletion. It returns oci.ErrNotFound if there is none.
func (t *trash) find(image oci.Image) (oci.Digest, time.Time, error) {
	if d := t.deletions[image.Digest]; d != nil && image.Tag == "" {
		return d.digest, d.Time, nil
	}
	for _, tag := range t.tags {
		if matches(image, tag.tag()) {
			return tag.Digest, tag.Time, nil
		}
	}
	return oci.Digest{}, time.Time{}, fmt.Errorf("%s: %w among the deleted images; see p2pctl image ls --deleted",
		image, oci.ErrNotFound)
}

// Restore undoes the deletion of a hosted or imported image. A tag without a digest selects the tag's latest deletion.
// The image gets back its platforms, and the tags and signatures that were deleted with it. Restore returns the
// restored names, and the tags that it skipped because they now exist or are pinned to another image.
//
// Restore must be called on the catalog leader. It returns imageapi.ErrRefused if the image is blocked or its data is
// missing. If it is interrupted, it can be called again.
func (r *Registry) Restore(ctx context.Context, image oci.Image) (restored, skipped []oci.Image, _ error) {
	v, err := r.catalog.Content(ctx)
	if err != nil {
		return nil, nil, err
	}
	plan, err := r.planRestore(v, image)
	if err != nil {
		return nil, nil, err
	}

	// The data is missing if the catalog comes from a backup, or if a leader from an earlier release has collected it.
	confirmed := sizes(plan.undone...)
	if err := r.confirmAll(ctx, slices.Collect(maps.Keys(confirmed))); err != nil {
		return nil, nil, fmt.Errorf("%w: the data of %s is missing, or too few servers are running: %s",
			imageapi.ErrRefused, image, err.Error())
	}

	err = r.transact(ctx, func(v catalog.View) (_ []catalog.Action, err error) {
		if plan, err = r.planRestore(v, image); err != nil {
			return nil, err
		}
		for d := range sizes(plan.undone...) {
			if _, ok := confirmed[d]; !ok {
				return nil, fmt.Errorf("%w: %s has just been deleted again: repeat the command",
					imageapi.ErrRefused, image)
			}
		}
		return withEvent(append(plan.actions, plan.cleanup...), audit.New(ctx, audit.Undelete, plan.restored...)), nil
	})
	if err != nil {
		return nil, nil, err
	}
	return plan.restored, plan.skipped, nil
}

// confirmAll returns an error unless enough servers have each of the blobs.
func (r *Registry) confirmAll(ctx context.Context, blobs []oci.Digest) error {
	checks, ctx := errgroup.WithContext(ctx)
	checks.SetLimit(parallelRepairs)
	for _, d := range blobs {
		checks.Go(func() error {
			if !r.replicas.HasCopy(ctx, d) {
				return fmt.Errorf("no running server has %s", d)
			}
			return r.replicas.Confirm(ctx, d)
		})
	}
	return checks.Wait()
}

// A restoration collects the actions that undo the deletion of one image.
type restoration struct {
	*trash
	since   time.Time // tags and signatures that were deleted earlier stay deleted
	blocked map[oci.Digest]bool
	// referrers and signatures hold the deleted manifests and signature tags of each subject.
	referrers  map[oci.Digest][]*deletion
	signatures map[oci.Digest][]deletedTag
	visited    map[oci.Digest]bool
	setTags    map[string]bool

	actions           []catalog.Action
	cleanup           []catalog.Action // comes last, so that an interrupted restore can be repeated
	undone            []*deletion
	restored, skipped []oci.Image
}

func (r *Registry) planRestore(v catalog.View, image oci.Image) (*restoration, error) {
	t := r.trashOf(v, r.StorageOf(image.Repository).Path)
	d, _, err := t.find(image)
	if err != nil {
		return nil, err
	}

	p := &restoration{
		trash:      t,
		blocked:    blockedIn(v, image.Repository),
		referrers:  map[oci.Digest][]*deletion{},
		signatures: map[oci.Digest][]deletedTag{},
		visited:    map[oci.Digest]bool{},
		setTags:    map[string]bool{},
	}
	if err := p.check(d, map[oci.Digest]bool{}); err != nil {
		return nil, fmt.Errorf("%w: cannot restore %s: %w", imageapi.ErrRefused, image, err)
	}

	root := t.deletions[d]
	if root != nil {
		p.since = root.Time.Add(-sameOperation)
		p.findSignatures()
		p.addManifest(d)
		p.restored = append(p.restored, oci.Image{Repository: image.Repository, Digest: d})
	}

	for _, tag := range t.tags {
		wantsAllTags := image.Tag == "" && root == nil
		leftWithImage := root != nil && !tag.Time.Before(p.since)
		isWanted := tag.Name == image.Tag || wantsAllTags || leftWithImage
		if tag.Digest != d || !isWanted {
			continue
		}

		name := oci.Image{Repository: image.Repository, Tag: tag.Name, Digest: d}
		if p.isFree(tag) {
			p.addTag(tag)
			p.restored = append(p.restored, name)
		} else if current, _ := v.Tag(t.repo.Path, tag.Name); current.Digest != d {
			p.skipped = append(p.skipped, name)
		}
		p.cleanup = append(p.cleanup, forget(tag.stored)...)
	}

	if len(p.restored) == 0 {
		return nil, fmt.Errorf("%w: the deleted tag of %s is now pinned to another image", imageapi.ErrRefused, image)
	}
	return p, nil
}

// check returns an error if manifest d or one of its platforms is blocked or gone.
func (p *restoration) check(d oci.Digest, seen map[oci.Digest]bool) error {
	if seen[d] {
		return nil
	}
	seen[d] = true

	if p.blocked[d] {
		return fmt.Errorf("%s is blocked: run p2pctl image unblock %[1]s first", d)
	}
	if !p.isLive(d) && p.deletions[d] == nil {
		return fmt.Errorf("its platform %s is no longer kept", d)
	}
	for _, child := range p.children(d) {
		if err := p.check(child, seen); err != nil {
			return err
		}
	}
	return nil
}

// children returns the manifests that the live or deleted index d needs.
func (p *restoration) children(d oci.Digest) []oci.Digest {
	if m, ok := p.v.Manifest(p.repo.Path, d); ok {
		return slices.DeleteFunc(slices.Clone(m.Blobs), func(part oci.Digest) bool { return !p.isLive(part) })
	}
	return p.deletions[d].parts(state.PartChild)
}

// findSignatures fills in p.referrers and p.signatures.
func (p *restoration) findSignatures() {
	for _, m := range manifestsOf(slices.Collect(maps.Values(p.deletions))) {
		if d := p.deletions[m.Descriptor.Digest]; !d.Time.Before(p.since) {
			p.referrers[m.Subject] = append(p.referrers[m.Subject], d)
		}
	}
	for _, tag := range p.tags {
		if subject := subjectOfTag(tag.tag()); !tag.Time.Before(p.since) {
			p.signatures[subject] = append(p.signatures[subject], tag)
		}
	}
}

// addManifest restores d after its platforms and signatures, so that clients never see a partial or unsigned image. d
// must have passed check. If d was not deleted, only its parts are restored.
func (p *restoration) addManifest(d oci.Digest) {
	if p.visited[d] {
		return
	}
	p.visited[d] = true

	for _, child := range p.children(d) {
		p.addManifest(child)
	}
	for _, referrer := range p.referrers[d] {
		if p.check(referrer.digest, map[oci.Digest]bool{}) == nil {
			p.addManifest(referrer.digest)
		}
	}
	for _, tag := range p.signatures[d] {
		isCycle := p.visited[tag.Digest] && !p.isLive(tag.Digest) && !slices.Contains(p.undone, p.deletions[tag.Digest])
		if !isCycle && p.isFree(tag) && p.check(tag.Digest, map[oci.Digest]bool{}) == nil {
			p.addManifest(tag.Digest)
			p.addTag(tag)
			p.cleanup = append(p.cleanup, forget(tag.stored)...)
		}
	}

	if deleted := p.deletions[d]; deleted != nil {
		p.undo(deleted)
	}
}

// undo puts one manifest or blob back into the repository.
func (p *restoration) undo(d *deletion) {
	p.undone = append(p.undone, d)
	p.cleanup = append(p.cleanup, forget(d.stored...)...)

	var listed []oci.Digest
	for _, part := range d.Parts {
		if part.Digest == d.digest && d.Manifest != nil {
			continue
		}
		listed = append(listed, part.Digest)
		if part.Kind == state.PartStored {
			p.actions = append(p.actions,
				catalog.AddRepoLink{Repository: p.repo.Path, Digest: part.Digest, Size: part.Size})
		}
	}

	if m := d.Manifest; m != nil {
		p.actions = append(p.actions, catalog.PutManifest{
			Repository:  p.repo.Path,
			Descriptor:  m.Descriptor,
			Annotations: m.Annotations,
			Subject:     m.Subject,
			Optional:    listed,
		}, markRestored(restoredManifestKey(p.repo.Path, d.digest), m.Index))
	}
}

func (p *restoration) pinName(tag deletedTag) string { return nameOf(p.repo).String() + ":" + tag.Name }

// isFree reports whether restoring tag would leave all existing tags and pins unchanged.
func (p *restoration) isFree(tag deletedTag) bool {
	_, exists := p.v.Tag(p.repo.Path, tag.Name)
	pin, isPinned := p.v.Pin(p.pinName(tag))
	return !exists && !p.setTags[tag.Name] && (!isPinned || pin.Digest == tag.Digest)
}

func (p *restoration) addTag(tag deletedTag) {
	p.setTags[tag.Name] = true
	p.actions = append(p.actions, catalog.PutTag{Repository: p.repo.Path, Tag: tag.Name, Digest: tag.Digest},
		markRestored(restoredTagKey(p.repo.Path, tag.Name), tag.Index))

	if _, isPinned := p.v.Pin(p.pinName(tag)); tag.Pinned && !isPinned {
		p.actions = append(p.actions, catalog.PutPin{Name: p.pinName(tag), Digest: tag.Digest, Until: tag.PinnedUntil})
	}
}
