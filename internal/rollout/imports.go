package rollout

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/archive"
)

const maxTagsPerRequest = 5000

// parseImported parses the name of an image in an archive. It rejects a short digest.
func (o *Operator) parseImported(text string) (oci.Image, error) {
	image, short, err := o.parseName(text)
	if errors.Is(err, oci.ErrNameUnknown) {
		return image, fmt.Errorf("%w; the hosts need no access to the registry", err)
	}
	if short != "" {
		return image, fmt.Errorf("%w name %.200q: omit the digest, which is read from the archive",
			imageapi.ErrInvalid, text)
	}
	return image, err
}

// Import adds the images in the archive r to the farm. Images with hosted names become hosted images. Images with
// upstream names become imports, and their tags are pinned indefinitely. No tag changes until all content is
// replicated.
//
// Import rejects an archive that contains a blocked image. Unless options.Replace is set, it also rejects an archive
// that would move a pinned or hosted tag, and lists the affected tags in the result.
func (o *Operator) Import(ctx context.Context, options imageapi.Import, r io.Reader) (out imageapi.Result, err error) {
	if err := o.checkServer(); err != nil {
		return out, err
	}
	if o.deps.Hosted.Prefix() == "" {
		return out, fmt.Errorf("%w: importing images requires the hosted registry, but hosted.prefix is empty",
			imageapi.ErrRefused)
	}
	if err := o.follower.fresh(ctx).err; err != nil { // fail before reading a large archive
		return out, err
	}

	im := archive.Import{Options: options, Registry: o.deps.Hosted, Store: o.deps.Store, ParseName: o.parseImported}
	im.Check = func(names, manifests []oci.Image) (err error) {
		for _, m := range manifests {
			if err := o.follower.latest().plan.Blocks.check(m.Repository, m.Digest); err != nil {
				return fmt.Errorf("import %s: %w", m.Repository, err)
			}
		}

		if out.Replaced, err = o.replacements(ctx, names); err != nil || options.Replace {
			return err
		}
		return checkReplacements(out.Replaced)
	}

	names, err := im.Run(ctx, r)
	if err != nil {
		return out, err
	}

	// Finish even if the client disconnects, to avoid leaving only some of the tags set.
	failed, err := o.tagImported(context.WithoutCancel(ctx), names, options.Replace)
	if err != nil {
		return out, err
	}

	listed := names[:min(len(names), imageapi.MaxListed)]
	replaced := out.Replaced[:min(len(out.Replaced), imageapi.MaxListed)]
	out = o.describe(o.asImported(listed)...)
	out.Replaced = replaced
	out.Failed = failed
	out.Truncated = len(listed) < len(names)

	// Clients recognize a rolled-back tag by its pin, so include the pins of replaced tags that are not listed.
	withPins := withNames(listed)
	for _, tag := range replaced {
		withPins = append(withPins, imageapi.Image{Name: tag.Name})
	}
	out.Pins = o.describe(withPins...).Pins
	return out, nil
}

// tagImported sets the tags of the imported images and pins any upstream tags. It returns the members that failed to
// store the new plan.
func (o *Operator) tagImported(ctx context.Context, names []oci.Image, replace bool) ([]imageapi.Host, error) {
	var tags, pins []oci.Image
	changesPlan := replace // replacing a hosted tag also moves its pin
	for _, name := range names {
		isHosted := o.deps.Hosted.Hosts(name.Repository)
		changesPlan = changesPlan || !isHosted
		if name.Tag == "" {
			continue
		}

		tags = append(tags, name)
		if !isHosted && name.TagSubject().IsZero() { // signatures need no pin
			pins = append(pins, name)
		}
	}

	for some := range slices.Chunk(tags, maxTagsPerRequest) {
		q := change{Kind: changeSetTags, Images: some, Replace: replace}
		if _, err := o.commit(ctx, q); err != nil {
			return nil, err
		}
	}

	if !changesPlan {
		return nil, nil
	}
	r, err := o.publish(ctx, change{Kind: changePin, Images: pins})
	return r.Failed, err
}

// asImported returns an Image for each name, marking upstream images as imageapi.Imported.
func (o *Operator) asImported(names []oci.Image) []imageapi.Image {
	images := withNames(names)
	for i, name := range names {
		if !o.deps.Hosted.Hosts(name.Repository) {
			images[i].Kind = imageapi.Imported
		}
	}
	return images
}

// removeImport removes an imported image and its pin, and notifies all members. It returns oci.ErrNotFound if image is
// not imported.
func (o *Operator) removeImport(ctx context.Context, p *imagePlan, image oci.Image) (out imageapi.Result, err error) {
	if !p.hasImports(image.Repository) {
		return out, oci.ErrNotFound
	}

	removed, err := o.commit(ctx, change{Kind: changeRemoveImport, Images: []oci.Image{image}})
	if err != nil {
		return out, err
	}

	var failed []imageapi.Host
	for _, name := range removed { // make hosts forget the previously pinned digest
		failed = o.removeCached(ctx, name, nil)
	}

	out = o.describe(o.asImported(removed)...)
	out.Failed = failed
	return out, nil
}

// Export reads the manifests of the images that q selects, and returns an archive that is ready to be written. Pinned
// tags are exported at their pinned digests.
func (o *Operator) Export(ctx context.Context, q imageapi.Export) (*archive.Export, error) {
	x := &archive.Export{Images: o.deps.Images, Registry: o.deps.Hosted, Resolve: o.current}
	if q.Hosted || q.Imported {
		return x, o.exportAll(ctx, x, q)
	}

	images, p, err := o.begin(ctx, imageapi.Request{Images: q.Images, Platforms: q.Platforms}, false)
	if err != nil {
		return nil, err
	}

	if len(q.Platforms) > 0 {
		x.Choose = func(index []byte) ([]oci.Digest, error) {
			chosen, err := choosePlatforms(index, q.Platforms)
			return append(chosen, attestationsOf(index, chosen)...), err
		}
	}

	for _, image := range images {
		if image.Digest.IsZero() {
			image.Digest = p.Pins[image].Name.Digest
		}
		if image, err = o.current(ctx, image); err != nil {
			return nil, err
		}
		if err := x.Add(ctx, image); err != nil {
			return nil, err
		}
	}

	return x, nil
}

// exportAll adds all hosted or all imported images to x.
func (o *Operator) exportAll(ctx context.Context, x *archive.Export, q imageapi.Export) error {
	if len(q.Images)+len(q.Platforms) > 0 {
		return fmt.Errorf("%w: cannot specify image names or platforms when exporting all images", imageapi.ErrInvalid)
	}
	if err := o.checkServer(); err != nil {
		return err
	}

	content, err := o.deps.Catalog.Latest(ctx)
	if err != nil {
		return err
	}

	for _, image := range o.deps.Hosted.Contents(content) {
		isWanted := q.Imported
		if o.deps.Hosted.Hosts(image.Repository) {
			isWanted = q.Hosted
		}
		if !isWanted {
			continue
		}

		if err := x.AddStored(ctx, image); err != nil {
			return err
		}
	}

	return nil
}
