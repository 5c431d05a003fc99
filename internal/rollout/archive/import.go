package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// maxReferences limits how many manifest references an import follows. Without a limit, even a small archive could
	// expand to billions of references.
	maxReferences = 1 << 20
	// parallelCopies is how many blobs are copied to other servers concurrently.
	parallelCopies = 4
)

// errMissing means that an archive lacks a file that one of its images needs.
var errMissing = errors.New("lacks")

// An Import adds the images of one archive to hosted repositories. Set the exported fields, and call Run once on a
// server.
type Import struct {
	Options  imageapi.Import
	Registry *hosted.Registry
	Store    *blobstore.Store
	// ParseName parses a name as operators enter it.
	ParseName func(text string) (oci.Image, error)
	// Check, if not nil, is called after validation and before any repository is modified. Its arguments are the names
	// that Run will return and a digest reference for every manifest. If Check returns an error, the archive is
	// rejected.
	Check func(names, manifests []oci.Image) error

	sizes      map[oci.Digest]int64 // sizes of the archive's files
	omitted    map[oci.Digest]bool  // see entry.Annotations.Omitted
	manifests  map[oci.Digest]*manifest
	references int
	isPrivate  bool

	// nameless holds the referrers that have no repository name, keyed by subject. Each referrer is imported into the
	// same repositories as its subject.
	nameless map[oci.Digest][]entry
	placed   map[oci.Image]bool       // the set of images in the order field
	order    []oci.Image              // digest references, children before their index
	tags     map[oci.Image]oci.Digest // keyed by repository and tag
	names    []oci.Image
}

// A manifest holds the result of validating a manifest in the archive.
type manifest struct {
	mediaType string
	subject   oci.Digest
	children  []oci.Digest // for an index, the children that are fully present
	isChild   bool
	err       error // why it cannot be imported
}

// Run reads the archive from r, and adds its manifests and blobs to their repositories. It returns the names of the
// images; the caller sets their tags. For a damaged or incomplete archive it returns imageapi.ErrInvalid and changes no
// repository.
func (im *Import) Run(ctx context.Context, r io.Reader) ([]oci.Image, error) {
	im.sizes = map[oci.Digest]int64{}
	im.omitted = map[oci.Digest]bool{}
	im.manifests = map[oci.Digest]*manifest{}
	im.nameless = map[oci.Digest][]entry{}
	im.placed = map[oci.Image]bool{}
	im.tags = map[oci.Image]oci.Digest{}

	given, err := im.givenName()
	if err != nil {
		return nil, err
	}

	entries, err := readLayout(r, func(d oci.Digest, size int64, content io.Reader) error {
		im.sizes[d] = size
		return describeDamage(d, im.Registry.StoreBlob(ctx, d, size, content))
	})
	if err != nil {
		return nil, err
	}

	if err := im.checkEntries(ctx, entries); err != nil {
		return nil, err
	}
	if err := im.nameEntries(entries, given); err != nil {
		return nil, err
	}

	im.isPrivate = slices.ContainsFunc(entries, func(e entry) bool { return e.Annotations.Private != "" })
	if im.Check != nil {
		if err := im.Check(im.names, im.order); err != nil {
			return nil, err
		}
	}

	// The import of a tag is recorded when the caller sets the tag.
	recordAs := map[oci.Image]audit.Action{}
	for _, name := range im.names {
		if name.Tag == "" {
			recordAs[name] = audit.Import
		}
	}

	added := map[oci.Image]bool{}
	for _, image := range im.order {
		if err := im.put(ctx, image, recordAs[image], added); err != nil {
			return nil, fmt.Errorf("import %s: %w", image, err)
		}
	}

	return im.names, nil
}

// IsPrivate reports whether the archive has hosted images from a farm with access control. Check may call it.
func (im *Import) IsPrivate() bool { return im.isPrivate }

// Repair reads the archive from r, and restores the files that the farm's catalog lists. It ignores the names in the
// archive, and returns the farm's images that the archive contains in full. See hosted.Registry.Repair.
func Repair(ctx context.Context, registry *hosted.Registry, r io.Reader) ([]oci.Image, error) {
	return registry.Repair(ctx, func(offer func(oci.Digest, int64, io.Reader) error) error {
		_, err := readLayout(r, func(d oci.Digest, size int64, content io.Reader) error {
			return describeDamage(d, offer(d, size, content))
		})
		return err
	})
}

// describeDamage converts a digest mismatch in the archive's file d to imageapi.ErrInvalid. It returns other errors
// unchanged.
func describeDamage(d oci.Digest, err error) error {
	if _, damaged := errors.AsType[*oci.MismatchError](err); damaged {
		return invalid("%s is damaged", blobPath(d))
	}
	return err
}

// givenName parses Options.Name without adding a default tag. It returns the zero Image if the option is unset.
func (im *Import) givenName() (oci.Image, error) {
	text := im.Options.Name
	if text == "" {
		return oci.Image{}, nil
	}

	name, err := im.ParseName(text)
	if err != nil {
		return name, err
	}
	if !name.Digest.IsZero() {
		return name, fmt.Errorf("%w name %.200q: omit the digest, which is read from the archive",
			imageapi.ErrInvalid, text)
	}

	if !strings.HasSuffix(text, ":"+name.Tag) {
		name.Tag = ""
	}
	return name, nil
}

// checkEntries verifies that the archive contains every file that its images need.
func (im *Import) checkEntries(ctx context.Context, entries []entry) error {
	for _, e := range entries {
		for text := range strings.SplitSeq(e.Annotations.Omitted, ",") {
			if d, err := oci.ParseDigest(text); err == nil {
				im.omitted[d] = true
			}
		}
	}

	for _, e := range entries {
		err := im.check(ctx, e.descriptor(), 0)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err == nil {
			continue
		}

		if errors.Is(err, errMissing) && oci.IsIndexType(e.MediaType) && !im.Options.Partial {
			err = fmt.Errorf("%w; use --partial to import only the platforms that are in the archive", err)
		}
		return invalid("%.150s: %w", cmp.Or(e.Annotations.Name, e.Annotations.Ref, e.Digest.String()), err)
	}

	return nil
}

// checkFile returns an error unless the archive contains a file with d's digest and size.
func (im *Import) checkFile(d oci.Descriptor) error {
	size, ok := im.sizes[d.Digest]
	if !ok {
		return fmt.Errorf("%w %s", errMissing, blobPath(d.Digest))
	}
	if size != d.Size {
		return fmt.Errorf("%s is %d bytes, but its descriptor specifies %d", blobPath(d.Digest), size, d.Size)
	}
	return nil
}

// check returns an error unless a manifest is valid and complete. It reads each manifest once, and adds it to
// im.manifests.
func (im *Import) check(ctx context.Context, d oci.Descriptor, depth int) error {
	if err := errors.Join(ctx.Err(), im.checkFile(d), im.countReference()); err != nil {
		return err
	}
	if depth > hosted.MaxNesting {
		return hosted.ErrNestedTooDeeply
	}

	m := im.manifests[d.Digest]
	if m == nil {
		m = &manifest{mediaType: d.MediaType}
		m.err = im.checkParts(ctx, d.Digest, m, depth)
		im.manifests[d.Digest] = m
	}
	return m.err
}

// checkParts verifies that the archive contains the blobs and child manifests of manifest d. It fills in m's mediaType,
// subject and children.
func (im *Import) checkParts(ctx context.Context, d oci.Digest, m *manifest, depth int) error {
	pushed, err := im.read(d, m.mediaType)
	if err != nil {
		return err
	}

	m.mediaType = pushed.MediaType
	if subject := pushed.Manifest.Subject; subject != nil {
		m.subject = subject.Digest
	}

	manifests, blobs := partsOf(pushed.Manifest)
	for _, blob := range blobs {
		err := im.checkFile(blob)
		isExternal := errors.Is(err, errMissing) && len(blob.URLs) > 0
		if err != nil && !isExternal {
			return err
		}
	}

	var missing error
	for _, child := range manifests {
		err := im.check(ctx, child, depth+1)
		isOptional := im.Options.Partial || im.omitted[child.Digest]
		if isOptional && errors.Is(err, errMissing) {
			missing = err
			continue
		}
		if err != nil {
			return err
		}

		m.children = append(m.children, child.Digest)
		im.manifests[child.Digest].isChild = true
	}

	if len(m.children) == 0 {
		return missing
	}
	return nil
}

// read loads a manifest from the archive and validates it as if it had been pushed.
func (im *Import) read(d oci.Digest, mediaType string) (hosted.PushedManifest, error) {
	if im.sizes[d] > oci.MaxManifestBytes {
		return hosted.PushedManifest{}, fmt.Errorf("manifest %s: %w", d, oci.ErrTooLarge)
	}
	_, raw, err := im.Store.PeekManifest(d)
	if err != nil {
		return hosted.PushedManifest{}, err
	}
	return hosted.ParsePushed(mediaType, raw, oci.Reference{Digest: d})
}

func (im *Import) countReference() error {
	if im.references++; im.references > maxReferences {
		return fmt.Errorf("the archive contains more than %d references to manifests", maxReferences)
	}
	return nil
}

// subjectOf returns the digest of e's subject, taken from the manifest's subject field or from a tag such as
// "sha256-HEX.sig". It returns the zero digest if e has no subject in the archive.
func (im *Import) subjectOf(e entry) oci.Digest {
	_, tag := e.name()
	subject := cmp.Or(im.manifests[e.Digest].subject, oci.Image{Tag: tag, Digest: e.Digest}.TagSubject())
	if im.manifests[subject] == nil {
		return oci.Digest{}
	}
	return subject
}

// nameEntries assigns a repository and tag to each entry and schedules it for import. The parameter given holds the
// parsed Options.Name, if any.
func (im *Import) nameEntries(entries []entry, given oci.Image) error {
	var named []entry
	for _, e := range entries {
		repository, tag := e.name()
		subject := im.subjectOf(e)
		// Some tools also list each platform manifest in index.json. Don't import those entries as separate images.
		isOnlyPlatform := repository == "" && tag == "" && im.manifests[e.Digest].isChild
		if repository == "" && !subject.IsZero() {
			im.nameless[subject] = append(im.nameless[subject], e)
		} else if !isOnlyPlatform {
			named = append(named, e)
		}
	}
	if len(named) == 0 && len(entries) > 0 { // the backup of an empty farm has no entries
		return invalid("it contains no images")
	}

	for _, e := range named {
		image, err := im.nameOf(e, given)
		if err == nil {
			err = im.add(image, im.subjectOf(e).IsZero())
		}
		if err != nil {
			return err
		}
	}

	return nil
}

// nameOf returns the name under which e is imported.
func (im *Import) nameOf(e entry, given oci.Image) (oci.Image, error) {
	repository, tag := e.name()
	if given != (oci.Image{}) {
		if repository == "" {
			tag = cmp.Or(tag, "latest")
		}
		if im.subjectOf(e).IsZero() {
			tag = cmp.Or(given.Tag, tag)
		}
		return oci.Image{Repository: given.Repository, Tag: tag, Digest: e.Digest}, nil
	}

	if repository == "" {
		return oci.Image{}, invalid("the image %.80q has no repository name: specify one with --name",
			cmp.Or(tag, e.Digest.String()))
	}
	name, err := im.ParseName(repository)
	return oci.Image{Repository: name.Repository, Tag: tag, Digest: e.Digest}, err
}

// add validates the name of image and schedules it for import. An untagged image appears in the result of Run only if
// isImage is set.
func (im *Import) add(image oci.Image, isImage bool) error {
	if err := oci.CheckPath(im.Registry.StorageOf(image.Repository).String()); err != nil {
		return invalid("%s cannot be stored: %w", image.Repository, err)
	}

	earlier, isRepeated := im.tags[image.ByTag()]
	switch {
	case image.Tag == "":
		if isImage {
			im.names = append(im.names, image)
		}
	case oci.CheckTag(image.Tag) != nil:
		return invalid("%w", oci.CheckTag(image.Tag))
	case !isRepeated:
		im.tags[image.ByTag()] = image.Digest
		im.names = append(im.names, image)
	case earlier != image.Digest:
		return invalid("cannot import two different images under the same name (%s)", image.ByTag())
	}

	return im.place(image.ByDigest())
}

// place adds a manifest to im.order, after its children and before its unnamed referrers.
func (im *Import) place(image oci.Image) error {
	if err := im.countReference(); err != nil {
		return invalid("%w", err)
	}
	if im.placed[image] {
		return nil
	}

	for _, child := range im.manifests[image.Digest].children {
		if err := im.place(image.At(child)); err != nil {
			return err
		}
	}

	if im.placed[image] { // an index can be a referrer of its own child
		return nil
	}
	im.placed[image] = true
	im.order = append(im.order, image)

	for _, e := range im.nameless[image.Digest] {
		_, tag := e.name()
		if err := im.add(oci.Image{Repository: image.Repository, Tag: tag, Digest: e.Digest}, false); err != nil {
			return err
		}
	}

	return nil
}

// put adds a manifest and its blobs to their repository and replicates them. The added set tracks blobs across calls,
// so that each blob is normally added to a repository only once.
func (im *Import) put(ctx context.Context, image oci.Image, recordAs audit.Action, added map[oci.Image]bool) error {
	m := im.manifests[image.Digest]
	repo := im.Registry.StorageOf(image.Repository)
	pushed, err := im.read(image.Digest, m.mediaType)
	if err != nil {
		return err
	}

	if len(added) > maxFiles { // bound memory use; adding a blob twice is harmless
		clear(added)
	}

	copies, copying := errgroup.WithContext(ctx)
	copies.SetLimit(parallelCopies)
	_, blobs := partsOf(pushed.Manifest)
	for _, blob := range blobs {
		if im.checkFile(blob) == nil && !added[image.At(blob.Digest)] {
			added[image.At(blob.Digest)] = true
			copies.Go(func() error { return im.Registry.AddStoredBlob(copying, repo, blob.Digest, blob.Size) })
		}
	}
	if err := copies.Wait(); err != nil {
		return err
	}

	// The catalog rejects an index that references missing manifests, so drop the missing platforms from the parsed
	// copy. Clients still receive the original bytes of the index.
	pushed.Manifest.Manifests = slices.DeleteFunc(pushed.Manifest.Manifests, func(d oci.Descriptor) bool {
		return !im.placed[image.At(d.Digest)] && !added[image.At(d.Digest)]
	})
	pushed.RecordAs = recordAs
	return im.Registry.PutManifest(ctx, repo, pushed)
}
