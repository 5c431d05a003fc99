package rollout

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// withShortDigest matches a name whose SHA-256 digest is abbreviated or lacks the algorithm prefix.
var withShortDigest = regexp.MustCompile(`^([^@]+)@(?:sha256:([0-9a-f]{6,63})|([0-9a-f]{6,64}))$`)

// bareDigest matches a full or abbreviated digest without a repository.
var bareDigest = regexp.MustCompile(`^sha(256|512):[0-9a-f]+$`)

// parseName parses an image name entered by an operator. An abbreviated digest is returned separately as hex digits,
// and image.Digest is then zero.
func (o *Operator) parseName(text string) (image oci.Image, short string, err error) {
	names := o.cfg.Names
	names.IsSelf = func(address string) bool {
		host, _, _ := strings.Cut(address, ":")
		return host == "localhost" || strings.HasPrefix(host, "127.") || address == o.cfg.Registry
	}

	full := text
	if m := withShortDigest.FindStringSubmatch(text); m != nil {
		// A placeholder digest keeps the tag from defaulting to "latest".
		full = m[1] + "@" + oci.FromBytes(oci.SHA256, nil).String()
		short = m[2] + m[3]
	}

	if image, err = names.Image(full); err != nil {
		if _, digest, found := strings.Cut(full, "@"); found && len(digest) < len("sha256:123456") {
			err = errors.New("a digest must have at least six hex digits")
		}
		if errors.Is(err, oci.ErrNameUnknown) {
			err = o.explainUnknownRegistry(text, err)
		}
		return image, "", fmt.Errorf("%w image %.200q: %w", imageapi.ErrInvalid, text, err)
	}

	if short != "" {
		image.Digest = oci.Digest{}
	}
	return image, short, nil
}

// printedDigest matches a digest as tables show it. Fewer digits could be a repository's name.
var printedDigest = regexp.MustCompile(`^[0-9a-f]{12,64}$`)

// ParseSelection parses a name that selects images instead of identifying one. The tag does not default to "latest",
// and a digest needs no repository. An abbreviated digest is returned separately as hex digits.
func (o *Operator) ParseSelection(text string) (image oci.Image, short string, err error) {
	if printedDigest.MatchString(text) {
		text = "sha256:" + text
	}
	if bareDigest.MatchString(text) {
		image, short, err = o.parseName("any@" + text)
		if err != nil {
			err = fmt.Errorf("%w digest %.200q: specify at least six hex digits", imageapi.ErrInvalid, text)
		}
		return oci.Image{Digest: image.Digest}, short, err
	}

	image, short, err = o.parseName(text)
	if name, _, _ := strings.Cut(text, "@"); !strings.HasSuffix(name, ":"+image.Tag) {
		image.Tag = ""
	}
	return image, short, err
}

// explainUnknownRegistry returns the error for an image name that begins with an unknown registry. That may be an
// address under which engines reach the farm, such as farm.internal:5000.
func (o *Operator) explainUnknownRegistry(text string, err error) error {
	address, path, _ := strings.Cut(text, "/")
	version := ""
	if i := strings.IndexAny(path, ":@"); i >= 0 {
		path, version = path[:i], path[i:]
	}

	repo, match := p2pengineapi.NewNaming(o.cfg.Names, o.cfg.Listen).Resolve(address, path)
	if match == p2pengineapi.Unrelated {
		return fmt.Errorf("%w; if you trust it, run p2pctl setup --registry HOST on all hosts (see own-images.md)", err)
	}
	return fmt.Errorf("for the image in this farm, use the name %s%s", repo, version)
}

// parseOne returns the request's single image. Operators may specify a full digest without a repository. Deployers may
// not, because their permissions depend on the repository.
func (o *Operator) parseOne(ctx context.Context, q imageapi.Request) (oci.Image, error) {
	if len(q.Images) != 1 {
		return oci.Image{}, fmt.Errorf("%w: specify exactly one image", imageapi.ErrInvalid)
	}

	if text := q.Images[0]; bareDigest.MatchString(text) && q.User == "" {
		d, err := oci.ParseDigest(text)
		if err != nil {
			err = fmt.Errorf("%w digest %.200q: specify the full digest, or include the repository",
				imageapi.ErrInvalid, text)
		}
		return oci.Image{Digest: d}, err
	}

	images, err := o.parse(ctx, q)
	if err != nil {
		return oci.Image{}, err
	}
	return images[0], nil
}

// expandShortDigest returns the blocked digest or pinned tag that a status warning identifies by a short digest (see
// imageapi.ShortDigest). Any other text is returned unchanged.
func (p *imagePlan) expandShortDigest(text string) string {
	for _, b := range p.Blocks {
		if imageapi.ShortDigest(oci.Image{Digest: b.Digest}) == text {
			return b.Digest.String()
		}
	}
	for _, pin := range p.sortedPins() {
		if imageapi.ShortDigest(pin.Name) == text {
			return pin.Name.ByTag().String()
		}
	}
	return text
}

// Repositories returns the repository of each image in q, so that the caller can check permissions. It parses names in
// the same way as the commands, but performs no lookups.
func (o *Operator) Repositories(q imageapi.Request) (repos []oci.Repository, _ error) {
	if len(q.Images) == 0 {
		return nil, fmt.Errorf("%w: the request does not specify an image", imageapi.ErrInvalid)
	}

	for _, text := range q.Images {
		image, _, err := o.parseName(text)
		if err != nil {
			return nil, err
		}
		repos = append(repos, image.Repository)
	}
	return repos, nil
}

// resolveName parses an image name and expands a short digest. The short digest must match exactly one known digest in
// the image's repository.
func (o *Operator) resolveName(ctx context.Context, text string) (oci.Image, error) {
	image, short, err := o.parseName(text)
	if err != nil || short == "" {
		return image, err
	}

	known, err := o.knownDigests(ctx, image)
	if err != nil {
		return image, err
	}

	maps.DeleteFunc(known, func(d oci.Digest, _ bool) bool { return !strings.HasPrefix(d.Hex(), short) })
	switch len(known) {
	case 0:
		return image, fmt.Errorf("look up a digest of %s that begins with %s: %w; specify the full digest",
			image.Repository, short, oci.ErrNotFound)
	case 1:
		return image.At(slices.Collect(maps.Keys(known))[0]), nil
	}
	return image, fmt.Errorf("%w digest %s: this prefix matches %d digests of %s; specify more digits",
		imageapi.ErrInvalid, short, len(known), image.Repository)
}

// knownDigests returns the digests of the repository's stored, deleted, blocked and previously pinned images.
func (o *Operator) knownDigests(ctx context.Context, image oci.Image) (map[oci.Digest]bool, error) {
	all := filter{image: oci.Image{Repository: image.Repository}}
	listed, err := o.list(ctx, o.follower.latest().plan, o.kindOf(image), all)
	if err != nil {
		return nil, err
	}

	known := map[oci.Digest]bool{}
	for _, i := range listed.Images {
		known[i.Name.Digest] = true
	}
	for _, d := range o.deps.Hosted.DeletedDigests(image.Repository) {
		known[d] = true
	}
	for _, b := range o.follower.latest().plan.Blocks {
		if b.Name.Repository == image.Repository {
			known[b.Digest] = true
		}
	}

	for s := range o.deps.Catalog.Local().Settings(state.PinHistoryKeys+image.Repository.String()+":", "") {
		for _, pin := range parsePinHistory(s.Value) {
			known[pin.Digest] = true
		}
	}

	return known, nil
}
