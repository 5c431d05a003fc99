package hosted

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func (r *Registry) repository(path string) oci.Repository {
	return oci.Repository{Upstream: r.cfg.Prefix, Path: path}
}

// transact is like catalog.Transact, but also returns an error if an action is rejected.
func (r *Registry) transact(ctx context.Context, decide func(catalog.View) ([]catalog.Action, error)) error {
	results, err := r.catalog.Transact(ctx, decide)
	for _, result := range results {
		err = errors.Join(err, result.Err)
	}
	return err
}

// Retag points image.Tag at image.Digest. If the tag is pinned, it updates the pin too. The history attributes the
// change to the given node, and e is the template for its event. Retag must be called on the catalog leader. It returns
// imageapi.ErrRefused if the image is lost.
func (r *Registry) Retag(ctx context.Context, image oci.Image, node string, e audit.Event) error {
	if err := r.checkNotLost(ctx, image); err != nil {
		return err
	}

	path := image.Repository.Path
	e = e.Part(0, audit.Retag, image)
	return r.transact(ctx, func(v catalog.View) (actions []catalog.Action, _ error) {
		if _, ok := v.Manifest(path, image.Digest); !ok {
			return nil, fmt.Errorf("%s: %w", image.ByDigest(), oci.ErrNotFound)
		}

		if pin, ok := v.Pin(image.ByTag().String()); ok {
			move := catalog.PutPin{Name: pin.Name, Digest: image.Digest, Until: pin.Until}
			actions = append(actions, catalog.WithEvent(move, e))
		}

		record := pushRecord{
			Digest: image.Digest,
			Time:   time.Now().UTC(),
			Node:   node,
			Retag:  true,
			Tags:   []string{image.Tag},
		}
		put := catalog.PutTag{Repository: path, Tag: image.Tag, Digest: image.Digest}
		return append(actions, catalog.WithEvent(put, e), record.store(path, v.Index()+1)), nil
	})
}

// Remove deletes image's tag, or all tags that point to its digest if no tag is given. It also deletes the manifest
// with its children and referrers, but keeps any that other images need. Children and referrers that once had their own
// tag are also kept. Restore can undo the removal. The result lists the deleted tags and top-level manifest.
//
// Remove must be called on the catalog leader. It returns imageapi.ErrRefused if the image is pinned, or if it is
// specified by digest and an index references it. e is the template for the event.
func (r *Registry) Remove(ctx context.Context, image oci.Image, e audit.Event) (removed []oci.Image, err error) {
	err = r.transactRemoval(ctx, image, e, &removed, func(v catalog.View) ([]catalog.Action, error) {
		g := newGraph(v, image.Repository)
		if t, _ := v.Tag(image.Repository.Path, image.Tag); image.Tag != "" && image.Digest.IsZero() {
			image.Digest = t.Digest
		}

		tags := g.keepAllBut(image)
		g.keepFormerImages(image.Digest,
			readPushes(slices.Collect(v.Settings(pushKeyPrefix(image.Repository.Path), ""))))

		lacksTag := image.Tag != "" && len(tags) == 0
		if g.byDigest[image.Digest] == nil || lacksTag {
			return nil, fmt.Errorf("%s: %w", image, oci.ErrNotFound)
		}

		for _, t := range tags {
			tag := oci.Image{Repository: g.repo, Tag: t.Name, Digest: t.Digest}
			d, pinned := g.pins[t.Name]
			if pinned && d != t.Digest { // without the pin, removing the image would remove the deployed tag
				return nil, fmt.Errorf("%w: %s is pinned to another image: "+
					"run p2pctl image retag %[2]s %s, and then remove %s",
					imageapi.ErrRefused, tag.ByTag(), d, tag.ByDigest())
			}
			if pinned {
				return nil, fmt.Errorf("%w: %s is pinned: run p2pctl unpin %[2]s first",
					imageapi.ErrRefused, tag.ByTag())
			}
			removed = append(removed, tag)
		}

		if err := g.checkNotKept(image); err == nil {
			removed = append(removed, image.ByDigest())
		} else if image.Tag == "" {
			return nil, err
		}

		return r.undoably(v, g.removal(imageapi.ByOperator, tags)), nil
	})
	return removed, err
}

// keepFormerImages retains every manifest that was once pushed with a tag, except for signatures and the manifest being
// removed. It must be called after keepAllBut.
//
// Without this rule, a user with push access could trick an operator into deleting an image. The user could overwrite
// the image's tag and add the now untagged image to an index. Removing that index would then delete the image too.
func (g *graph) keepFormerImages(removed oci.Digest, pushes []pushRecord) {
	if g.kept[removed] == "" { // prevent a reference cycle from retaining the manifest
		g.kept[removed] = "is being removed"
		defer delete(g.kept, removed)
	}

	for _, p := range pushes {
		for _, tag := range p.Tags {
			if subjectOfTag(catalog.Tag{Name: tag, Digest: p.Digest}).IsZero() {
				g.keep(p.Digest, "had the tag "+tag)
			}
		}
	}
}

// keepAllBut marks all manifests as kept, except for image and any parts that no other image needs. It returns the tags
// to delete: image.Tag if it is set, and otherwise all tags that point to image.Digest.
func (g *graph) keepAllBut(image oci.Image) (tags []catalog.Tag) {
	own := map[oci.Digest]bool{}
	g.markReachable(image.Digest, own)

	g.keepPinned()
	for _, t := range g.tags {
		isNamed := image.Tag == "" || t.Name == image.Tag
		if t.Digest == image.Digest && isNamed {
			tags = append(tags, t)
		} else if !own[subjectOfTag(t)] {
			g.keep(t.Digest, "has the tag "+t.Name)
		}
	}

	for d := range g.byDigest {
		if !own[d] {
			g.keep(d, "is another image")
		}
	}

	return tags
}

// maxRecounted limits how many blobs Images may revisit when several indexes share a manifest. Without the limit, a
// client could slow down listings by pushing many indexes that reference one huge manifest.
const maxRecounted = 1 << 19

// Images returns all hosted and imported tags and all untagged top-level manifests, with their sizes. Sizes may be
// underreported if indexes share very many blobs; see maxRecounted. Images must be called on the catalog leader.
// Callers share the result until the catalog changes, and must not modify it.
func (r *Registry) Images(ctx context.Context) ([]imageapi.Image, error) {
	v, err := r.catalog.Content(ctx)
	if err != nil {
		return nil, err
	}
	if last := r.listed.Load(); last != nil && last.index == v.Index() && last.time.Equal(v.Time()) {
		return last.images, nil
	}

	images, err := r.imagesIn(ctx, v)
	if err == nil {
		r.listed.Store(&imageList{index: v.Index(), time: v.Time(), images: images})
	}
	return images, err
}

// An imageList is a result of Images.
type imageList struct {
	// index and time identify the catalog's content. The index alone could recur in a restored catalog.
	index  uint64
	time   time.Time
	images []imageapi.Image
}

func (r *Registry) imagesIn(ctx context.Context, v catalog.View) ([]imageapi.Image, error) {
	var images []imageapi.Image
	sizes := imageapi.NewSizes()
	counted := map[*catalog.Manifest]bool{}
	recounted := 0
	follow := func(m *catalog.Manifest) bool {
		if !counted[m] {
			counted[m] = true
			return true
		}
		recounted += len(m.Blobs)
		return recounted <= maxRecounted
	}

	for _, path := range v.Repositories("", math.MaxInt) {
		for _, name := range newGraph(v, r.repository(path)).names() {
			if err := ctx.Err(); err != nil {
				return nil, err
			}

			image := imageapi.Image{Name: name, Kind: imageapi.Hosted}
			if repo, isImport := oci.ImportedAt(path); isImport {
				image.Name.Repository = repo
				image.Kind = imageapi.Imported
			}
			images = append(images, image)

			if sizes.Has(name.Digest) {
				continue
			}
			content := map[oci.Digest]int64{}
			addContent(v, path, name.Digest, content, follow)
			for d, size := range content {
				sizes.Add(name.Digest, d, size, size > 0)
			}
		}
	}

	sizes.Fill(images)
	return images, nil
}

// names returns all tags and untagged top-level manifests.
func (g *graph) names() []oci.Image {
	var names []oci.Image
	tagged := map[oci.Digest]bool{}
	for _, t := range g.tags {
		tagged[t.Digest] = true
		names = append(names, oci.Image{Repository: g.repo, Tag: t.Name, Digest: t.Digest})
	}

	for _, m := range g.manifests {
		if d := m.Descriptor.Digest; !tagged[d] && !g.isPart[d] {
			names = append(names, oci.Image{Repository: g.repo, Digest: d})
		}
	}
	return names
}

// addContent records the size of d and of everything that d references. It descends into a manifest only if follow
// returns true.
func addContent(
	v catalog.View, repository string, d oci.Digest, sizes map[oci.Digest]int64, follow func(*catalog.Manifest) bool,
) {
	if _, seen := sizes[d]; seen {
		return
	}

	repoLink, _ := v.RepoLink(repository, d)
	sizes[d] = repoLink.Size

	m, ok := v.Manifest(repository, d)
	if !ok {
		return
	}
	if sizes[d] = m.Descriptor.Size; follow(m) {
		for _, listed := range m.Blobs {
			addContent(v, repository, listed, sizes, follow)
		}
	}
}
