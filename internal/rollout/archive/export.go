package archive

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// maxReferrers limits the number of referrers per image, because an upstream could generate an endless chain.
	maxReferrers = 4096
	maxWarnings  = 100
)

// An Export writes one archive. Set the exported fields, add images, and call Write.
type Export struct {
	Images   mirror.Images
	Registry *hosted.Registry
	// Resolve returns tag with its current digest.
	Resolve func(ctx context.Context, tag oci.Image) (oci.Image, error)
	// Choose selects the platform manifests and attestations to export from an index. If nil, all are exported.
	Choose func(index []byte) ([]oci.Digest, error)
	// HasAccessControl makes the archive mark its hosted images as private.
	HasAccessControl bool

	exported []exported
	named    map[oci.Image]bool
	files    map[oci.Digest]*file
	warnings []string
}

// An exported is an image in the archive.
type exported struct {
	image    oci.Image
	source   oci.Repository
	entry    entry
	files    []*file // shared with other images
	isStored bool    // added by AddStored
}

type file struct {
	digest    oci.Digest
	size      int64
	mediaType string // "" for a blob
	isWritten bool
}

// A tree collects the files of one image.
type tree struct {
	source  oci.Repository
	files   []file // the image's own manifest comes first
	seen    map[oci.Digest]bool
	omitted []string
}

// Add adds an image to the archive, along with the signatures and other referrers of all its manifests. The image must
// have a digest. If the referrers cannot be read, Add still adds the image and records a warning for Summary.
func (x *Export) Add(ctx context.Context, image oci.Image) error {
	source := x.Images.Source(ctx, image.Repository, image.Digest)
	subjects, err := x.add(ctx, exported{image: image, source: source}, x.Choose)
	if err != nil {
		return fmt.Errorf("export %s: %w", image.ByTag(), err)
	}
	if err := x.addReferrers(ctx, image.Repository, source, subjects); err != nil {
		x.warn("signatures or other referrers of %s may be missing: %v", image, err)
	}
	return ctx.Err()
}

// AddStored adds an image returned by hosted.Registry.Contents. It skips a blocked, incomplete or invalid image with a
// warning, because one broken image must not prevent a backup. This server's catalog replica must have caught up
// since the export began; see hosted.CaughtUp.
func (x *Export) AddStored(ctx context.Context, image oci.Image) error {
	e := exported{image: image, source: x.Registry.StorageOf(image.Repository), isStored: true}
	_, err := x.add(hosted.CaughtUp(ctx), e, nil)
	if isSkippable(err) {
		x.warn("skipping %s: %v", image, err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("export %s: %w", image, err)
	}
	return nil
}

// isSkippable reports whether err means that an image is removed, incomplete, invalid or blocked.
func isSkippable(err error) bool {
	return errors.Is(err, oci.ErrNotFound) || errors.Is(err, oci.ErrManifestInvalid) || errors.Is(err, oci.ErrDenied)
}

func (x *Export) warn(format string, args ...any) {
	if len(x.warnings) < maxWarnings {
		x.warnings = append(x.warnings, fmt.Sprintf(format, args...))
	}
}

// add reads e.image from e.source, adds it to the archive, and returns its manifest digests. On error, the archive is
// unchanged.
func (x *Export) add(ctx context.Context, e exported, choose func([]byte) ([]oci.Digest, error)) ([]oci.Digest, error) {
	if x.named == nil {
		x.named = map[oci.Image]bool{}
		x.files = map[oci.Digest]*file{}
	}
	if x.named[e.image] {
		return nil, nil
	}

	t, err := x.treeOf(ctx, e.image, e.source, choose)
	if err != nil {
		return nil, err
	}

	var manifests []oci.Digest
	for _, f := range t.files {
		if f.mediaType != "" {
			manifests = append(manifests, f.digest)
		}
		if x.files[f.digest] == nil {
			x.files[f.digest] = &f
		}
		e.files = append(e.files, x.files[f.digest])
	}

	e.entry = x.entryOf(t, e.image)
	x.named[e.image] = true
	x.exported = append(x.exported, e)
	return manifests, nil
}

// treeOf reads the manifests of an image from source. For choose, see walk.
func (x *Export) treeOf(
	ctx context.Context, image oci.Image, source oci.Repository, choose func([]byte) ([]oci.Digest, error),
) (*tree, error) {
	if err := x.Images.Allow(ctx, source, image.Digest); err != nil {
		return nil, err
	}
	t := &tree{source: source, seen: map[oci.Digest]bool{}}
	return t, x.walk(ctx, t, image.Digest, choose, 0)
}

// entryOf returns the index.json entry for t, with the given image name.
func (x *Export) entryOf(t *tree, image oci.Image) entry {
	e := entry{MediaType: t.files[0].mediaType, Digest: image.Digest, Size: t.files[0].size}
	e.Annotations.Ref = image.String()
	e.Annotations.Omitted = strings.Join(t.omitted, ",")
	if image.Tag != "" {
		e.Annotations.Ref = image.ByTag().String()
		e.Annotations.Name = image.ByTag().String()
	}
	if x.HasAccessControl && x.Registry.Hosts(image.Repository) {
		e.Annotations.Private = "true"
	}
	return e
}

// walk recursively adds manifest d, its blobs and its child manifests to t. If d is an index, the choose function
// selects its platforms; nil selects all.
func (x *Export) walk(
	ctx context.Context, t *tree, d oci.Digest, choose func([]byte) ([]oci.Digest, error), depth int,
) error {
	if depth > hosted.MaxNesting { // an import also rejects a repeated manifest at this depth
		return hosted.ErrNestedTooDeeply
	}
	if t.seen[d] {
		return nil
	}
	if len(x.files)+len(t.files)+len(t.omitted) >= maxFiles {
		return fmt.Errorf("%w: an archive is limited to %d files", oci.ErrTooLarge, maxFiles)
	}

	mediaType, raw, err := x.manifest(ctx, t.source, d)
	if err != nil {
		return err
	}
	m, err := hosted.ParsePushed(mediaType, raw, oci.Reference{Digest: d}) // same validation as on import
	if err != nil {
		return err
	}

	t.seen[d] = true
	t.files = append(t.files, file{digest: d, size: int64(len(raw)), mediaType: m.MediaType})

	manifests, blobs := partsOf(m.Manifest)
	for _, blob := range blobs {
		if err := x.addBlob(ctx, t, blob); err != nil {
			return err
		}
	}

	wanted, err := x.wantedIn(ctx, t, raw, manifests, choose)
	if err != nil {
		return err
	}
	for _, child := range manifests {
		if !wanted[child.Digest] {
			t.omitted = append(t.omitted, child.Digest.String())
		} else if err := x.walk(ctx, t, child.Digest, nil, depth+1); err != nil {
			return err
		}
	}

	return nil
}

// manifest returns the media type and content of the manifest d in source.
func (x *Export) manifest(ctx context.Context, source oci.Repository, d oci.Digest) (string, []byte, error) {
	if x.Registry.Hosts(source) {
		return x.Images.HostedManifest(ctx, source, d)
	}
	return x.Images.Manifest(ctx, source, d)
}

// addBlob adds a blob to t, unless clients download it from an external URL. Hosted blobs are checked against the
// catalog, so that a missing blob or incorrect size is detected before Write.
func (x *Export) addBlob(ctx context.Context, t *tree, blob oci.Descriptor) (err error) {
	if t.seen[blob.Digest] {
		return nil
	}

	size := blob.Size
	hasURL := len(blob.URLs) > 0
	if x.Registry.Hosts(t.source) {
		size, err = x.Registry.ResolveBlob(ctx, t.source, blob.Digest)
	} else if hasURL {
		return nil
	}
	switch {
	case hasURL && errors.Is(err, oci.ErrNotFound):
		return nil
	case err != nil:
		return err
	case size != blob.Size:
		return fmt.Errorf("%w: blob %s is listed as %d bytes, but its actual size is %d",
			oci.ErrManifestInvalid, blob.Digest, blob.Size, size)
	}

	t.seen[blob.Digest] = true
	t.files = append(t.files, file{digest: blob.Digest, size: size})
	return nil
}

// wantedIn returns the child manifests to export from an index.
func (x *Export) wantedIn(
	ctx context.Context, t *tree, raw []byte, manifests []oci.Descriptor, choose func([]byte) ([]oci.Digest, error),
) (map[oci.Digest]bool, error) {
	if len(manifests) == 0 {
		return nil, nil
	}

	wanted := map[oci.Digest]bool{}
	if choose != nil {
		chosen, err := choose(raw)
		for _, d := range chosen {
			wanted[d] = true
		}
		return wanted, err
	}

	for _, child := range manifests {
		if x.Registry.Hosts(t.source) { // an imported image might lack some platforms
			if _, err := x.Registry.ResolveManifest(ctx, t.source, child.Digest); errors.Is(err, oci.ErrNotFound) {
				continue
			}
		}
		wanted[child.Digest] = true
	}

	if len(wanted) == 0 {
		return nil, fmt.Errorf("the image index has no manifests that can be exported: %w", oci.ErrNotFound)
	}
	return wanted, nil
}

// addReferrers recursively adds the referrers of the given subjects. It reads them from source and lists them in the
// archive under repo. If source rejects the referrers API, addReferrers still adds cosign's tags before it returns the
// rejection.
func (x *Export) addReferrers(ctx context.Context, repo, source oci.Repository, subjects []oci.Digest) error {
	var gone []error // a referrers list may include deleted manifests
	var rejection error
	for before := len(x.exported); len(subjects) > 0; subjects = subjects[1:] {
		listed, err := x.Images.Referrers(ctx, source, subjects[0])
		if oci.IsRejection(err) {
			rejection = err
		} else if err != nil {
			return err
		}

		referrers, err := x.withCosignTags(ctx, source, subjects[0], listed)
		if err != nil {
			return err
		}

		for _, referrer := range referrers {
			if len(x.exported)-before+len(gone) >= maxReferrers {
				return fmt.Errorf("%w: the image has more than %d referrers", oci.ErrTooLarge, maxReferrers)
			}

			referrer.Repository = repo
			manifests, err := x.add(ctx, exported{image: referrer, source: source}, nil)
			if errors.Is(err, oci.ErrNotFound) {
				gone = append(gone, err)
			} else if err != nil {
				return err
			}
			subjects = append(subjects, manifests...)
		}
	}

	return errors.Join(append(gone, rejection)...)
}

// withCosignTags returns the listed referrers of d, followed by the manifests in source that cosign attaches by tag.
func (x *Export) withCosignTags(
	ctx context.Context, source oci.Repository, d oci.Digest, listed []oci.Descriptor,
) (found []oci.Image, _ error) {
	for _, referrer := range listed {
		found = append(found, oci.Image{Digest: referrer.Digest})
	}

	for _, tag := range oci.CosignTags(d) {
		if oci.CheckTag(tag) != nil { // SHA-512 digests exceed the tag length limit
			continue
		}

		tagged, err := x.Resolve(ctx, oci.Image{Repository: source, Tag: tag})
		if err == nil {
			found = append(found, tagged)
		} else if !errors.Is(err, oci.ErrNotFound) {
			return nil, err
		}
	}

	return found, nil
}

// Summary describes what Write will write or, afterwards, what it has written.
func (x *Export) Summary() imageapi.Exported {
	return imageapi.Exported{Images: len(x.exported), Warnings: x.warnings}
}
