package rollout

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// These constants limit imageapi.Block.Manifests and Repositories, so that a block fits in one catalog setting.
const maxBlockedManifests, maxBlockedRepositories = 400, 20

// Block makes all nodes reject an image, and removes the image's pins and warm-up jobs. q.Images must contain exactly
// one digest, with or without a name. Block returns once all reachable members have stored the change. It works even if
// the upstream is unavailable. Blocking the same digest again replaces the reason.
//
// If q.KeepPins is set and the image has a pin other than a hold, Block changes nothing. It then returns the affected
// pins and an empty Result.Blocks.
func (o *Operator) Block(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	if err := checkReason(q.Reason); err != nil {
		return out, err
	}

	image, p, err := o.beginBlock(ctx, q)
	if err != nil {
		return out, err
	}
	if image.Digest.IsZero() {
		return out, fmt.Errorf("%w image %s: nothing was blocked, because a tag may already point to a repaired "+
			"image; specify %[2]s@DIGEST; to find the digest, run p2pctl image ls and p2pctl image inspect %[2]s",
			imageapi.ErrInvalid, image)
	}

	b := imageapi.Block{Digest: image.Digest, Name: image.ByTag(), Reason: q.Reason, Since: time.Now().UTC()}
	b.Manifests, err = o.childManifests(ctx, image)
	b.Incomplete = err != nil // block the image even if a manifest is unreadable

	var allRepositories []string
	if len(b.Manifests) > 0 {
		allRepositories = o.repositoriesOf(ctx, p, image)
		b.Repositories = slices.Clone(allRepositories[:min(len(allRepositories), maxBlockedRepositories)])
		b.Incomplete = b.Incomplete || len(b.Repositories) == 0
	}

	if i := slices.IndexFunc(p.Blocks, func(old imageapi.Block) bool { return old.Digest == b.Digest }); i >= 0 {
		old := p.Blocks[i]
		b.Name = cmp.Or(b.Name, old.Name)
		b.Since = old.Since
		b.Repositories = slices.Compact(slices.Sorted(slices.Values(append(b.Repositories, old.Repositories...))))
		if b.Incomplete && len(old.Manifests) >= len(b.Manifests) { // keep the old list; the index may not be cached
			b.Manifests = old.Manifests
			b.Incomplete = old.Incomplete
		}
	}

	if slices.ContainsFunc(allRepositories, func(name string) bool { return !slices.Contains(b.Repositories, name) }) {
		b.Incomplete = true
	}

	ended := o.affectedByBlock(ctx, p, b)
	pins := slices.DeleteFunc(p.sortedPins(), func(pin imageapi.Pin) bool {
		return !slices.Contains(ended, pin.Name.ByDigest())
	})
	if q.KeepPins && slices.ContainsFunc(pins, func(pin imageapi.Pin) bool { return !pin.Held }) {
		return imageapi.Result{Images: withNames([]oci.Image{image}), Pins: pins}, nil
	}

	if out, err = o.publish(ctx, change{Kind: changeBlock, Block: b, Ended: ended}); err != nil {
		return out, err
	}

	out.Blocks = []imageapi.Block{b}
	for _, pin := range pins {
		out.Unpinned = append(out.Unpinned, pin.Name)
	}
	return out, nil
}

// repositoriesOf returns the image's repository. For a bare digest, it returns every repository that contains the
// digest.
func (o *Operator) repositoriesOf(ctx context.Context, p *imagePlan, image oci.Image) (names []string) {
	if image.Repository != (oci.Repository{}) {
		return []string{image.Repository.String()}
	}
	listed, _ := o.list(ctx, p, "", filter{digests: []oci.Digest{image.Digest}}) // on error, the block is incomplete
	for _, i := range listed.Images {
		names = append(names, i.Name.Repository.String())
	}
	return slices.Compact(slices.Sorted(slices.Values(names)))
}

// checkReason returns imageapi.ErrInvalid unless the reason is one short line. It rejects control characters, because
// engines print the reason on terminals.
func checkReason(reason string) error {
	isOneLine := !strings.ContainsFunc(reason, func(r rune) bool { return !unicode.IsPrint(r) })
	if reason == "" || len(reason) > imageapi.MaxReasonBytes || !isOneLine {
		return fmt.Errorf("%w reason: must be a single line of 1 to %d bytes",
			imageapi.ErrInvalid, imageapi.MaxReasonBytes)
	}
	return nil
}

// beginBlock validates a Block or Unblock request, and returns its image and the current plan. It fails on an agent.
func (o *Operator) beginBlock(ctx context.Context, q imageapi.Request) (oci.Image, *imagePlan, error) {
	image, err := o.parseOne(ctx, q)
	if err != nil {
		return image, nil, err
	}
	if err := o.checkServer(); err != nil {
		return image, nil, err
	}
	r := o.follower.fresh(ctx)
	return image, r.plan, r.err
}

// childManifests returns the manifests that an index lists, recursively. On error it returns partial results.
func (o *Operator) childManifests(ctx context.Context, image oci.Image) (found []oci.Digest, _ error) {
	var errs []error
	for queue := []oci.Digest{image.Digest}; len(queue) > 0; queue = queue[1:] {
		m, err := o.readAnywhere(ctx, image.At(queue[0]))
		if err != nil {
			errs = append(errs, err)
			continue
		}

		for _, listed := range m.Manifests {
			if slices.Contains(found, listed.Digest) {
				continue
			}
			if len(found) == maxBlockedManifests {
				return found, oci.ErrTooLarge
			}

			found = append(found, listed.Digest)
			if oci.IsIndexType(listed.MediaType) {
				queue = append(queue, listed.Digest)
			}
		}
	}

	return found, errors.Join(errs...)
}

// readAnywhere reads the image's manifest from any node's cache. It falls back to image.Repository, if that is set.
func (o *Operator) readAnywhere(ctx context.Context, image oci.Image) (oci.Manifest, error) {
	images := o.deps.Images
	mediaType, raw, err := images.HeldManifest(ctx, image.Digest)
	if err != nil && image.Repository != (oci.Repository{}) {
		if err = images.Allow(ctx, image.Repository, image.Digest); err == nil {
			mediaType, raw, err = images.Manifest(ctx, image.Repository, image.Digest)
		}
	}
	if err != nil {
		return oci.Manifest{}, err
	}

	return oci.ParseManifest(mediaType, raw)
}

// affectedByBlock returns the pinned and warm images that have at least one platform blocked by b. The results have
// digests but no tags.
func (o *Operator) affectedByBlock(ctx context.Context, p *imagePlan, b imageapi.Block) (found []oci.Image) {
	planned := p.pinnedImages()
	for _, w := range p.WarmupJobs {
		planned[w.Image.ByDigest()] = true
	}

	for image := range planned {
		if (blocklist{b}).checkImage(o.heldManifests(ctx), image) != nil {
			found = append(found, image)
		}
	}
	return found
}

// Unblock removes the block on the single image in q.Images. If the image is specified by tag, Unblock uses the digest
// that was blocked under that tag. A manifest in a blocked index can be unblocked individually. Pins and warm-up jobs
// are not restored.
func (o *Operator) Unblock(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	image, p, err := o.beginBlock(ctx, q)
	if err != nil {
		return out, err
	}

	named := slices.DeleteFunc(slices.Clone(p.Blocks), func(b imageapi.Block) bool {
		if image.Digest.IsZero() {
			return b.Name != image
		}
		return b.Digest != image.Digest
	})
	if len(named) > 1 {
		return out, fmt.Errorf("%w: %d digests of %s are blocked: specify which digest to unblock",
			imageapi.ErrRefused, len(named), image)
	}

	if len(named) == 1 {
		out, err = o.publish(ctx, change{Kind: changeUnblock, Block: named[0]})
		out.Blocks = named
		return out, err
	}

	indexes := p.Blocks.covering(image)
	if len(indexes) == 0 {
		return out, fmt.Errorf("cannot unblock %s: %w; run p2pctl image ls to list blocked images",
			q.Images[0], oci.ErrNotFound)
	}

	e := audit.New(ctx, audit.Unblock).On(image.Digest.String())
	if image.Repository != (oci.Repository{}) {
		e.Images = []oci.Image{image}
	}
	for _, b := range indexes {
		b.Manifests = slices.DeleteFunc(slices.Clone(b.Manifests), func(d oci.Digest) bool { return d == image.Digest })
		if out, err = o.publish(ctx, change{Kind: changeBlock, Block: b, Event: e}); err != nil {
			return out, err
		}
	}

	out.Blocks = []imageapi.Block{{Digest: image.Digest, Reason: indexes[0].Reason, Since: indexes[0].Since}}
	return out, nil
}
