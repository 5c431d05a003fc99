package rollout

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/archive"
)

const (
	maxTagsPerRequest = 5000
	// maxImportBytes limits the space that pins and imports may need in the plan. It exceeds the limit for adding pins
	// (see checkPinSpace), because the last command that a farm accepts can overshoot that limit, and an empty farm
	// must be able to import the resulting backup.
	maxImportBytes = 2 * maxPlanBytes
)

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
// that would move a pinned or hosted tag, and lists the affected tags in the result. With options.Repair, it only
// restores content.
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

	if options.Repair {
		return o.repair(ctx, options, r)
	}

	im := archive.Import{Options: options, Registry: o.deps.Hosted, Store: o.deps.Store, ParseName: o.parseImported}
	var accepted []oci.Image
	defer func() { o.recordFailedImport(ctx, accepted, err) }()
	im.Check = func(names, manifests []oci.Image) (err error) {
		for _, m := range manifests {
			if err := o.follower.latest().plan.Blocks.check(m.Repository, m.Digest); err != nil {
				return fmt.Errorf("import %s: %w", m.Repository, err)
			}
		}

		if err := o.checkAccessControl(ctx, manifests, im.IsPrivate()); err != nil {
			return err
		}
		if err := o.checkImportSpace(ctx, names); err != nil {
			return err
		}

		if out.Replaced, err = o.replacements(ctx, names); err == nil && !options.Replace {
			err = checkReplacements(out.Replaced)
		}
		if err == nil {
			accepted = names
		}
		return err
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
	return out, nil
}

// recordFailedImport records an import that has failed after its images were accepted, if failure is not nil. Such an
// import may leave manifests without the tags whose events would have recorded them.
func (o *Operator) recordFailedImport(ctx context.Context, accepted []oci.Image, failure error) {
	if failure == nil || len(accepted) == 0 {
		return
	}
	e := audit.New(ctx, audit.Import, accepted...).Because(failure.Error())
	e.Result = audit.Failed
	o.deps.Catalog.Record(ctx, e)
}

// repair restores the content that the catalog lists from the archive r. It returns the restored images, and the
// images that are still lost.
func (o *Operator) repair(ctx context.Context, options imageapi.Import, r io.Reader) (out imageapi.Result, err error) {
	if options.Replace || options.Name != "" {
		return out, fmt.Errorf("%w options: a repair cannot replace or rename images", imageapi.ErrInvalid)
	}

	names, err := archive.Repair(ctx, o.deps.Hosted, r)
	if err != nil {
		return out, err
	}

	// An old archive may contain only images that have been removed. The advice below would harm such a farm.
	if len(names) == 0 && len(o.deps.Catalog.Local().Repositories("", 1)) == 0 {
		return out, fmt.Errorf("%w: the catalog lists no images to repair: "+
			"run p2pctl catalog restore first, or omit --repair", imageapi.ErrRefused)
	}

	lost, _, err := o.newExport().LostImages(ctx, names)
	if err != nil {
		return out, err
	}

	out.Images = withNames(names[:min(len(names), imageapi.MaxListed)])
	out.Lost = lost[:min(len(lost), imageapi.MaxListed)]
	out.Truncated = len(out.Images) < len(names) || len(out.Lost) < len(lost)
	return out, nil
}

// checkAccessControl returns imageapi.ErrRefused if importing hosted images could publish them, because the farm has no
// users. A farm that allows anonymous pushes accepts them, unless the archive marks them as private.
func (o *Operator) checkAccessControl(ctx context.Context, images []oci.Image, isPrivate bool) error {
	i := slices.IndexFunc(images, o.isHostedImage)
	if i < 0 {
		return nil
	}

	isOpen, isReadOnly, err := o.deps.IsOpen(ctx)
	if err != nil {
		return err
	}
	if isOpen && (isPrivate || isReadOnly) {
		return fmt.Errorf("%w: any client could pull %s, because this farm has no users: "+
			"run p2pctl catalog restore or p2pctl user add first", imageapi.ErrRefused, images[i].Repository)
	}
	return nil
}

func (o *Operator) isHostedImage(image oci.Image) bool { return o.deps.Hosted.Hosts(image.Repository) }

// hasAccessControl reports whether the farm restricts access to hosted images. It returns true if in doubt.
func (o *Operator) hasAccessControl(ctx context.Context) bool {
	isOpen, _, _ := o.deps.IsOpen(ctx)
	return !isOpen
}

// needsPin reports whether an import pins name. Hosted tags and signatures need no pin.
func (o *Operator) needsPin(name oci.Image) bool {
	return !o.deps.Hosted.Hosts(name.Repository) && name.Tag != "" && name.TagSubject().IsZero()
}

// checkImportSpace returns imageapi.ErrRefused if the plan has no space for the pins and repositories that names would
// add. The leader would reject the pins only after the tags have changed. Imported tags count even if they have been
// unpinned, because importing a backup pins them again.
func (o *Operator) checkImportSpace(ctx context.Context, names []oci.Image) error {
	v, err := o.deps.Catalog.Latest(ctx)
	if err != nil {
		return err
	}

	sizes := map[string]int{} // by tag or repository
	for pin := range v.Pins() {
		sizes[pin.Name] = pinBytes(pin.Name, pin.Digest)
	}
	count := func(names []oci.Image) {
		for _, name := range names {
			if !o.deps.Hosted.Hosts(name.Repository) {
				sizes[name.Repository.String()] = len(o.deps.Hosted.StorageOf(name.Repository).Path)
			}
			if tag := name.ByTag().String(); o.needsPin(name) {
				sizes[tag] = pinBytes(tag, name.Digest)
			}
		}
	}

	count(o.deps.Hosted.Contents(v))
	before := len(sizes)
	count(names)
	total := 0
	for _, size := range sizes {
		total += size
	}

	addsPin := slices.ContainsFunc(names, func(name oci.Image) bool {
		_, isPinned := v.Pin(name.ByTag().String())
		return o.needsPin(name) && !isPinned
	})
	isTooLarge := len(sizes) > before && total > maxImportBytes
	isFull := addsPin && checkPinSpace(v, "") != nil
	if isTooLarge || isFull {
		return fmt.Errorf("%w: too many tags would be pinned: remove some imported images or pins, "+
			"or use --repair after p2pctl catalog restore", imageapi.ErrRefused)
	}
	return nil
}

// tagImported sets the tags of the imported images and pins any upstream tags. It returns the members that failed to
// store the new plan.
//
// It skips an existing tag that clients already resolve to the imported digest. Setting that tag would change the order
// on which retention depends, and would move a rolled-back tag off its newest version.
func (o *Operator) tagImported(ctx context.Context, names []oci.Image, replace bool) ([]imageapi.Host, error) {
	v, err := o.deps.Catalog.Latest(ctx)
	if err != nil {
		return nil, err
	}

	var tags, pins, onlyPins []oci.Image
	changesPlan := replace // replacing a hosted tag also moves its pin
	for _, name := range names {
		changesPlan = changesPlan || !o.deps.Hosted.Hosts(name.Repository)
		if name.Tag == "" {
			continue
		}

		stored, exists := v.Tag(o.deps.Hosted.StorageOf(name.Repository).Path, name.Tag)
		pin, _ := v.Pin(name.ByTag().String())
		isSet := exists && cmp.Or(pin.Digest, stored.Digest) == name.Digest
		if !isSet {
			tags = append(tags, name)
		}
		if o.needsPin(name) {
			pins = append(pins, name)
		}
		if o.needsPin(name) && isSet {
			onlyPins = append(onlyPins, name)
		}
	}

	for some := range slices.Chunk(tags, maxTagsPerRequest) {
		q := change{Kind: changeSetTags, Images: some, Replace: replace}
		if _, err := o.commit(ctx, q); err != nil {
			return nil, err
		}
	}

	// An import is recorded with its tag, or with its pin if the tag is already set.
	if len(onlyPins) > 0 {
		q := change{Kind: changePin, Images: onlyPins, Event: audit.New(ctx, audit.Import)}
		if _, err := o.commit(ctx, q); err != nil {
			return nil, err
		}
	}

	if !changesPlan {
		return nil, nil
	}
	r, err := o.publish(ctx, change{Kind: changePin, Images: pins, Event: audit.New(ctx, "")})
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
	out.RestorableUntil = o.deps.Hosted.RestorableUntil(ctx, removed[len(removed)-1])
	out.Failed = failed
	return out, nil
}

// Export reads the manifests of the images that q selects, and returns an archive that is ready to be written. Pinned
// tags are exported at their pinned digests.
func (o *Operator) Export(ctx context.Context, q imageapi.Export) (*archive.Export, error) {
	x := o.newExport()
	if q.Hosted || q.Imported {
		x.HasAccessControl = o.hasAccessControl(ctx)
		return x, o.exportAll(ctx, x, q)
	}

	images, p, err := o.begin(ctx, imageapi.Request{Images: q.Images, Platforms: q.Platforms}, false)
	if err != nil {
		return nil, err
	}

	x.HasAccessControl = slices.ContainsFunc(images, o.isHostedImage) && o.hasAccessControl(ctx)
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

func (o *Operator) newExport() *archive.Export {
	return &archive.Export{Images: o.deps.Images, Registry: o.deps.Hosted, Resolve: o.current}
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
