package hosted

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// StorageOf returns the hosted repository that stores repo's images. For an upstream repository, this is the hidden
// repository that holds its imports. A hosted repository is returned unchanged.
func (r *Registry) StorageOf(repo oci.Repository) oci.Repository {
	if r.Hosts(repo) {
		return repo
	}
	return oci.ImportRepository(r.cfg.Prefix, repo)
}

// nameOf is the inverse of StorageOf: it returns the repository name that clients pull from.
func nameOf(storage oci.Repository) oci.Repository {
	if repo, isImport := oci.ImportedAt(storage.Path); isImport {
		return repo
	}
	return storage
}

// StoreBlob stores blob d on this server without adding it to a repository. The caller must call AddStoredBlob within
// Config.Grace and before ctx is done, or the blob may be removed. StoreBlob returns an *oci.MismatchError if content
// does not match d.
func (r *Registry) StoreBlob(ctx context.Context, d oci.Digest, size int64, content io.Reader) error {
	context.AfterFunc(ctx, r.replicas.BeginWrite(d))
	return r.storeBlob(ctx, d, size, content, blobstore.Origin{Hosted: true})
}

func (r *Registry) storeBlob(
	ctx context.Context, d oci.Digest, size int64, content io.Reader, origin blobstore.Origin,
) error {
	u, err := r.store.StartUpload(r.repository(oci.ImportPaths+"upload"), d.Algorithm())
	if err != nil {
		return err
	}
	if err := u.Expect(size); err != nil {
		return err
	}

	if _, err = u.Append(ctx, content); err == nil {
		r.replicas.MarkUsed(d)
		err = u.Commit(ctx, d, origin)
	}
	if err != nil {
		return errors.Join(err, u.Cancel())
	}
	return u.Close()
}

// AddStoredBlob replicates a blob that StoreBlob has stored, and adds it to a hosted repository.
func (r *Registry) AddStoredBlob(ctx context.Context, repo oci.Repository, d oci.Digest, size int64) error {
	return r.publish(ctx, "", receivedBlob{repo, d, size})
}

// SetTags points each image's tag at its digest. The images must be hosted or imported. SetTags must be called on the
// catalog leader.
//
// If a hosted tag is pinned to another digest and movePins is false, SetTags fails without making changes. For hosted
// images, the history attributes the change to the given node. Unlike a push, SetTags does not trigger hosted.on_push.
// e is the template for the events, which record each tag as imported.
func (r *Registry) SetTags(ctx context.Context, images []oci.Image, node string, movePins bool, e audit.Event) error {
	return r.transact(ctx, func(v catalog.View) (actions []catalog.Action, _ error) {
		for n, image := range images {
			put := catalog.PutTag{Repository: r.StorageOf(image.Repository).Path, Tag: image.Tag, Digest: image.Digest}
			if _, ok := v.Manifest(put.Repository, image.Digest); !ok {
				return nil, fmt.Errorf("%s: %w", image.ByDigest(), oci.ErrNotFound)
			}

			event := e.Part(n, audit.Import, image)
			rejection := r.CheckPins(v, put)
			if rejection != nil && movePins {
				pin, _ := v.Pin(image.ByTag().String())
				move := catalog.PutPin{Name: pin.Name, Digest: image.Digest, Until: pin.Until}
				actions = append(actions, catalog.WithEvent(move, event))
				rejection = nil
			}
			if err := errors.Join(catalog.Command{Do: put}.Check(), rejection); err != nil {
				return nil, fmt.Errorf("%w: %s", imageapi.ErrRefused, err.Error())
			}
			actions = append(actions, catalog.WithEvent(put, event))

			if r.Hosts(image.Repository) {
				push := imageapi.Push{Digest: image.Digest, Time: time.Now().UTC(), Node: node}
				record := pushRecord{Push: push, Tags: []string{image.Tag}}
				actions = append(actions, record.store(put.Repository, v.Index()+uint64(len(actions))))
			}
		}

		return actions, nil
	})
}

// RemoveImport deletes an imported tag and its pin. If image has no tag, it deletes all tags that point to
// image.Digest. The manifests are deleted too, unless other imports need them.
//
// RemoveImport returns the deleted tags and manifests, or oci.ErrNotFound if image was not imported. It must be called
// on the catalog leader. e is the template for the event.
func (r *Registry) RemoveImport(ctx context.Context, image oci.Image, e audit.Event) (removed []oci.Image, err error) {
	err = r.transactRemoval(ctx, image, e, &removed, func(v catalog.View) (actions []catalog.Action, _ error) {
		g := newGraph(v, r.StorageOf(image.Repository))
		pins, tags, err := g.selectImport(image)
		if err != nil {
			return nil, err
		}

		for _, pin := range pins {
			actions = append(actions,
				catalog.Unpin{Name: oci.Image{Repository: image.Repository, Tag: pin.Name}.String()})
		}

		named := slices.Concat(pins, tags)
		if image.Tag == "" && g.byDigest[image.Digest] != nil {
			named = append(named, catalog.Tag{Digest: image.Digest})
		}
		if len(named) == 0 {
			return nil, fmt.Errorf("import of %s: %w", image, oci.ErrNotFound)
		}

		g.keepOtherImports(named)
		if err := g.checkNotKept(image); err != nil && image.Tag == "" {
			return nil, err
		}

		removed = g.removedNames(image.Repository, named)
		return append(actions, r.undoably(v, g.removal(imageapi.ByOperator, tags))...), nil
	})
	return removed, err
}

// selectImport returns the pins and imported tags that match image. It ignores a pin if the pinned manifest was not
// imported.
func (g *graph) selectImport(image oci.Image) (pins, tags []catalog.Tag, _ error) {
	isNamed := func(t catalog.Tag) bool { return matches(image, t) }

	for _, t := range g.tags {
		if isNamed(t) {
			tags = append(tags, t)
		} else if d, pinned := g.pins[t.Name]; pinned && isNamed(catalog.Tag{Name: t.Name, Digest: d}) {
			// The tag now points to a newer import. Removing the pin would silently switch clients to that image.
			return nil, nil, fmt.Errorf(
				"%w: %s:%s is pinned to this previously imported image: run p2pctl unpin %[2]s:%[3]s first",
				imageapi.ErrRefused, image.Repository, t.Name)
		}
	}

	for name, d := range g.pins {
		if pin := (catalog.Tag{Name: name, Digest: d}); isNamed(pin) && g.byDigest[d] != nil {
			pins = append(pins, pin)
		}
	}

	return pins, tags, nil
}

// keepOtherImports marks all manifests as kept, except for manifests that are needed only by the given tags and pins.
func (g *graph) keepOtherImports(named []catalog.Tag) {
	own := map[oci.Digest]bool{}
	removing := map[oci.Image]bool{}
	for _, t := range named {
		g.markReachable(t.Digest, own)
		removing[oci.Image{Tag: t.Name, Digest: t.Digest}] = true
	}

	for tag, d := range g.pins {
		if !removing[oci.Image{Tag: tag, Digest: d}] {
			g.keep(d, "pinned as "+tag)
		}
	}
	for _, t := range g.tags {
		if !removing[oci.Image{Tag: t.Name, Digest: t.Digest}] && !own[subjectOfTag(t)] {
			g.keep(t.Digest, "has the tag "+t.Name)
		}
	}

	for d := range g.byDigest {
		if !own[d] {
			g.keep(d, "is another image")
		}
	}
}

// removedNames returns the references to report as removed, without duplicates: first the given tags, then their
// deleted manifests.
func (g *graph) removedNames(repo oci.Repository, named []catalog.Tag) []oci.Image {
	var tags, manifests []oci.Image
	for _, t := range named {
		image := oci.Image{Repository: repo, Tag: t.Name, Digest: t.Digest}
		if t.Name != "" && !slices.Contains(tags, image) {
			tags = append(tags, image)
		}
		if g.kept[t.Digest] == "" && !slices.Contains(manifests, image.ByDigest()) {
			manifests = append(manifests, image.ByDigest())
		}
	}
	return append(tags, manifests...)
}

// Contents lists the hosted and imported images in v. It returns every tag, and every untagged manifest that is not in
// an index. Each repository's tags are sorted from oldest to newest, because retention depends on that order.
//
// Importing the result must not undo a deployment or a rollback. A pinned tag therefore has its pinned digest, and is
// omitted if the repository lacks that manifest. Unless they have another tag, the tag's own image and its
// pinned image are also listed among the untagged manifests, whose order matters to retention too.
func (r *Registry) Contents(v catalog.View) []oci.Image {
	var names []oci.Image
	for _, path := range v.Repositories("", math.MaxInt) {
		g := newGraph(v, r.repository(path))
		repo := nameOf(g.repo)
		reached := map[oci.Digest]bool{}

		var tags []oci.Image
		for _, t := range slices.Backward(g.tags) {
			own := t.Digest
			if d, pinned := g.pins[t.Name]; pinned {
				t.Digest = d
			}
			if g.byDigest[t.Digest] == nil { // pinned to an image at the upstream
				continue
			}
			if t.Digest == own {
				reached[own] = true
			}
			tags = append(tags, oci.Image{Repository: repo, Tag: t.Name, Digest: t.Digest})
		}

		for _, m := range g.manifests {
			for _, d := range m.Blobs {
				reached[d] = true
			}
		}

		for _, m := range slices.Backward(g.manifests) {
			if d := m.Descriptor.Digest; !reached[d] {
				names = append(names, oci.Image{Repository: repo, Digest: d})
			}
		}
		names = append(names, tags...)
	}

	return names
}
