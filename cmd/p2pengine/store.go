package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// A store provides access to the engine's images by the canonical names that the farm uses.
type store struct {
	engine  driver
	setup   setup
	aliases map[oci.Image][]tagName // by tag
	tags    []string                // the names of the engine's tags
}

// find looks up this host's platform of wanted by digest. If the engine does not have it, the result has an empty ID.
//
// Another architecture is only a reason to pull, because an image's configuration may be mislabelled. After the pull,
// find accepts the image that the engine chose.
func (s store) find(ctx context.Context, wanted oci.Image) (image, error) {
	for _, name := range s.engine.names(s.setup, wanted.Repository) {
		found, err := s.engine.inspect(ctx, name+"@"+wanted.Digest.String())
		isUsable := found.id != "" && !found.mayBeForeign
		if err != nil || isUsable {
			return found, err
		}
	}
	return s.engine.findPulled(ctx, s.setup, wanted)
}

// pull pulls an image and verifies that the engine can find it by digest. Without this check, an image that still
// appeared to be missing would be pulled again in a tight loop.
func (s store) pull(ctx context.Context, wanted oci.Image, grant string) error {
	if err := s.engine.pull(ctx, s.setup, wanted, grant); err != nil {
		return err
	}
	found, err := s.find(ctx, wanted)
	if err == nil && found.id == "" {
		return errors.New("the engine pulled the image but cannot find it by digest")
	}
	return err
}

// namesOf returns the engine's usual names for a tag, followed by its aliases.
func (s store) namesOf(tag oci.Image) []tagName {
	var names []tagName
	usual := s.engine.names(s.setup, tag.Repository)
	for _, name := range usual {
		names = append(names, tagName{repository: name, isCertain: true})
	}
	for _, alias := range s.aliases[tag] {
		if !slices.Contains(usual, alias.repository) {
			names = append(names, alias)
		}
	}
	return names
}

// moveTags points each tag in order.Tags at image i. It returns the full names of the tags that changed. If it cannot
// move a tag, it continues with the others.
//
// For the tags in order.Applied, it only restores missing tags and undoes pulls. Any other change may be a local build,
// and reverting that would make the next push publish the old image.
func (s store) moveTags(ctx context.Context, i image, order p2pengineapi.Order) (moved []string, _ error) {
	var errs []error
	for _, tag := range order.Tags {
		isApplied := slices.Contains(order.Applied, tag)
		for _, name := range s.namesOf(order.Pin(tag).ByTag()) {
			full := name.repository + ":" + tag
			switch changed, err := s.moveTag(ctx, i, name, tag, isApplied); {
			case err != nil:
				errs = append(errs, fmt.Errorf("move the tag %s: %w", full, err))
			case changed:
				moved = append(moved, full)
			}
		}
	}
	return moved, errors.Join(errs...)
}

func (s store) moveTag(ctx context.Context, i image, name tagName, tag string, isApplied bool) (changed bool, _ error) {
	if !name.isCertain {
		return false, nil
	}

	now, err := s.engine.inspect(ctx, name.repository+":"+tag)
	switch {
	case name.isAlias && now.id == "": // it may have been removed since it was listed
		return false, err
	case err == nil && now.id == i.id:
		return false, nil
	case isApplied && err != nil:
		return false, err
	case isApplied && now.id != "" && !s.engine.wasPulled(ctx, now):
		return false, nil
	}
	return true, s.engine.tag(ctx, i, name.repository, tag)
}

// reportTags sets r.Tags and r.TagNames.
func (s store) reportTags(ctx context.Context, orders p2pengineapi.Orders, r *p2pengineapi.Report) error {
	r.Tags = map[oci.Image]oci.Digest{}
	r.TagNames = map[string]oci.Image{}
	for _, pin := range orders.Pins {
		names := map[string]oci.Image{}
		matches := true
		add := func(full string, d oci.Digest) {
			names[full] = pin.At(d)
			if matches {
				r.Tags[pin.ByTag()] = d
				matches = d == pin.Digest
			}
		}

		for _, name := range s.namesOf(pin.ByTag()) {
			full := name.repository + ":" + pin.Tag
			found, err := s.engine.inspect(ctx, full)
			switch {
			case err != nil && !name.isAlias:
				return err
			case err == nil && found.id == "":
				continue
			}

			// An alias that cannot be inspected counts as an image without a digest.
			add(full, s.identify(found, pin.Repository, []oci.Image{pin.ByDigest()}).Digest)
		}

		for _, name := range s.setup.lookalikes(s.tags, pin) {
			if d, isRelated := s.digestOfLookalike(ctx, name, pin, orders.Earlier[pin.ByTag()]); isRelated {
				add(name.repository+":"+pin.Tag, d)
			}
		}

		if !matches {
			maps.Copy(r.TagNames, names)
		}
	}
	return nil
}

// digestOfLookalike returns the digest that the engine has under name, and reports whether the tag probably came from
// the farm. That requires the upstream in its name, or a digest that pin's tag has or had. Any registry could otherwise
// have an unrelated image with the same path.
func (s store) digestOfLookalike(
	ctx context.Context, name lookalike, pin oci.Image, earlier []oci.Digest,
) (d oci.Digest, isRelated bool) {
	found, err := s.engine.inspect(ctx, name.repository+":"+pin.Tag)
	if err == nil && found.id == "" {
		return d, false
	}

	var digests []oci.Digest
	for _, known := range s.setup.digestsOf(found) {
		digests = append(digests, known.Digest)
	}
	digests = append(digests, found.digest)

	for _, known := range append([]oci.Digest{pin.Digest}, earlier...) {
		if slices.Contains(digests, known) {
			return known, true
		}
	}
	return digests[0], name.hasUpstream
}

// running returns the number of running containers for each image, keyed by digest reference.
func (s store) running(ctx context.Context, orders p2pengineapi.Orders) (map[oci.Image]int, error) {
	containers, err := s.engine.containers(ctx)
	if err != nil {
		return nil, err
	}

	var planned []oci.Image
	for _, pin := range orders.Pins {
		planned = append(planned, pin.ByDigest())
	}
	for _, order := range orders.Images {
		planned = append(planned, order.Image)
	}

	counts := map[oci.Image]int{}
	images := map[string]image{}
	for _, c := range containers {
		i, known := images[c.imageID]
		if !known {
			if i, err = s.engine.inspect(ctx, c.imageID); err != nil {
				return nil, err
			}
			images[c.imageID] = i
		}

		name := s.setup.farmName(c.imageName)
		if name.Digest.IsZero() {
			name = s.identify(i, name.Repository, planned)
		}
		if !name.Digest.IsZero() {
			counts[name]++
		}
	}
	return counts, nil
}

// identify returns a single canonical name@digest reference for an image that may have several. It prefers references
// in repo, and among those, references in planned, which lists the images that the node has pinned or requested. If the
// image's digest is unknown, the result has a zero Digest.
func (s store) identify(i image, repo oci.Repository, planned []oci.Image) oci.Image {
	all := s.setup.digestsOf(i)
	if len(all) == 0 && repo != (oci.Repository{}) {
		return oci.Image{Repository: repo, Digest: i.digest}
	}

	inRepo := slices.DeleteFunc(slices.Clone(all), func(name oci.Image) bool { return name.Repository != repo })
	if len(inRepo) > 0 {
		all = inRepo
	}

	for _, name := range all {
		if slices.Contains(planned, name) {
			return name
		}
	}

	if len(all) == 0 {
		return oci.Image{}
	}
	return all[0]
}
