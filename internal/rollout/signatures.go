package rollout

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
)

// Any user with push access can attach a signature to a pinned image, so nodes skip signatures above these limits.
const (
	maxSignatureBlobs = 64
	maxSignatureBytes = 1 << 20 // including the manifest
)

// fetchSignatures fetches the cosign signatures of a task's image. Depending on the task's part, these are either the
// signature tags, which Podman and CRI-O may need to pull the image, or the bundles of cosign 3. It skips private
// images, which these engines do not pull through the farm, and imported and hosted images, whose signatures are stored
// with them.
func (wr *Warmer) fetchSignatures(ctx context.Context, t *task) error {
	images := wr.deps.Images
	repo := t.target.image.Repository
	d := t.target.image.Digest
	if images.Source(ctx, repo, d) != repo || !images.WasOpen(ctx, repo, d) {
		return nil
	}

	// A warm-up job waits for the first attempt, so an unresponsive upstream must not delay it for long.
	ctx, cancel := context.WithTimeout(ctx, timing.ReferrersWait)
	defer cancel()
	signatures, lookupErr := wr.findSignatures(t.target, func(subject oci.Digest) ([]oci.Digest, error) {
		if t.target.part == bundlesPart {
			return images.Bundles(ctx, repo, subject)
		}
		signature, err := images.Signature(ctx, repo, subject)
		return []oci.Digest{signature}, err
	})
	if lookupErr != nil { // keep protecting the signatures that an earlier attempt found
		signatures = append(signatures, wr.knownSignatures(t.target)...)
	}

	errs := []error{lookupErr}
	all := content{sizes: map[oci.Digest]int64{}}
	for _, signature := range signatures {
		c, err := readSignature(wr.fetchedManifests(ctx, repo), signature)
		errs = append(errs, err)

		// Check the limits before the sizes are looked up, which costs requests, and after, because manifests can lie.
		if isSmallSignature(c) {
			if err := wr.correctSizes(ctx, repo, c); err != nil {
				errs = append(errs, err)
				continue
			}
		}
		if !isSmallSignature(c) {
			wr.log.Warn("skipping a signature that is too large", slog.String("image", t.target.image.String()),
				slog.String("digest", signature.String()))
			continue
		}
		all.merge(c)
	}

	return errors.Join(append(errs, wr.fetchSignatureBlobs(ctx, t, all))...)
}

// fetchSignatureBlobs reserves space for c and fetches its blobs sequentially. It does not use fetchBlobs, where the
// blobs could time out while they wait behind the image's layers.
func (wr *Warmer) fetchSignatureBlobs(ctx context.Context, t *task, c content) error {
	if err := wr.reserve(t, c); err != nil {
		return err
	}

	image := t.target.image
	for _, blob := range c.blobs {
		if err := wr.fetchBlob(ctx, image, blob); err != nil {
			return err
		}
	}
	wr.deps.Warmed(image.Repository, c.blobs)
	return nil
}

// readSignature returns the manifest d and its blobs. Cosign never stores a signature as an index, so readSignature
// does not follow an index's entries.
func readSignature(read manifestReader, d oci.Digest) (content, error) {
	c := content{sizes: map[oci.Digest]int64{}}
	o, err := read.outline(d, nil)
	c.add(d, o)
	return c, err
}

func isSmallSignature(c content) bool {
	var total int64
	for _, size := range c.sizes {
		total += size
	}
	return len(c.blobs) <= maxSignatureBlobs && total <= maxSignatureBytes
}

// storedSignatures lists the content of g's signatures, using only what this node has cached.
func (wr *Warmer) storedSignatures(g target) content {
	all := content{sizes: map[oci.Digest]int64{}}
	for _, signature := range wr.knownSignatures(g) {
		if c, _ := readSignature(wr.deps.Store.Manifest, signature); isSmallSignature(c) {
			all.merge(c)
		}
	}
	return all
}

// knownSignatures is like findSignatures, but uses only the tags and lists that this node has cached.
func (wr *Warmer) knownSignatures(g target) []oci.Digest {
	signatures, _ := wr.findSignatures(g, func(subject oci.Digest) ([]oci.Digest, error) {
		if g.part == bundlesPart {
			return wr.deps.Images.KnownBundles(g.image.Repository, subject), nil
		}
		d, _ := wr.deps.Images.LastKnown(g.image.Repository, oci.SignatureTag(subject), false)
		return []oci.Digest{d}, nil
	})
	return signatures
}

// findSignatures returns the signature manifests for g's image and, if it is an index, for each of g's builds.
// It skips any zero digests that resolve returns. On error, findSignatures returns partial results.
func (wr *Warmer) findSignatures(
	g target, resolve func(subject oci.Digest) ([]oci.Digest, error),
) (signatures []oci.Digest, _ error) {
	_, raw, err := wr.deps.Store.Manifest(g.image.Digest)
	if err != nil {
		return nil, err
	}
	subjects := g.builds(raw)
	if !g.otherBuilds {
		subjects = slices.Insert(subjects, 0, g.image.Digest)
	}

	var errs []error
	for _, subject := range subjects {
		found, err := resolve(subject)
		errs = append(errs, err)
		signatures = append(signatures, slices.DeleteFunc(found, oci.Digest.IsZero)...)
	}
	return signatures, errors.Join(errs...)
}
