package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// A store provides access to the engine's images by the canonical names that the farm uses.
type store struct {
	engine driver
	setup  setup
}

// find looks up wanted by digest. If the engine does not have it, the result has an empty ID.
func (s store) find(ctx context.Context, wanted oci.Image) (image, error) {
	for _, name := range s.engine.names(s.setup, wanted.Repository) {
		if found, err := s.engine.inspect(ctx, name+"@"+wanted.Digest.String()); err != nil || found.id != "" {
			return found, err
		}
	}
	return image{}, nil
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

// moveTags points each tag in order.Tags at image i. It returns the full names of the tags that changed.
func (s store) moveTags(ctx context.Context, i image, order p2pengineapi.Order) (moved []string, err error) {
	for _, name := range s.engine.names(s.setup, order.Image.Repository) {
		for _, tag := range order.Tags {
			now, err := s.engine.inspect(ctx, name+":"+tag)
			if err == nil && now.id == i.id {
				continue
			}

			if err := s.engine.tag(ctx, i, name, tag); err != nil {
				return moved, fmt.Errorf("move the tag %s:%s: %w", name, tag, err)
			}
			moved = append(moved, name+":"+tag)
		}
	}
	return moved, nil
}

// tags returns the digest that each pinned tag resolves to in the engine. An engine may store the same tag under two
// repository names. If only one of them matches the pin, the mismatching digest is returned.
func (s store) tags(ctx context.Context, pins []oci.Image) (map[oci.Image]oci.Digest, error) {
	tags := map[oci.Image]oci.Digest{}
	for _, pin := range pins {
		for _, name := range s.engine.names(s.setup, pin.Repository) {
			found, err := s.engine.inspect(ctx, name+":"+pin.Tag)
			if err != nil {
				return nil, err
			}
			if found.id == "" {
				continue
			}

			d := s.identify(found, pin.Repository, []oci.Image{pin.ByDigest()}).Digest
			if tags[pin.ByTag()] = d; d != pin.Digest {
				break
			}
		}
	}
	return tags, nil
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
