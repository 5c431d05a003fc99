package rollout

import (
	"context"
	"errors"
	"log/slog"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
)

// Any user with push access can attach a signature to a pinned image, so nodes skip signatures above these limits.
const (
	maxSignatureBlobs = 64
	maxSignatureBytes = 1 << 20 // including the manifest
)

// fetchSignatures fetches the cosign signatures of a task's image, which Podman and CRI-O may need to pull it. It skips
// private images, which these engines do not pull through the farm, and imported and hosted images, whose signatures
// are stored with them.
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
	signatures, lookupErr := wr.findSignatures(t.target, func(subject oci.Digest) (oci.Digest, error) {
		return images.Signature(ctx, repo, subject)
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

// readSignature returns the manifest d and its blobs. Cosign never stores an index under a signature tag, so
// readSignature does not follow an index's entries.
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

// storedSignatures lists the content of g's signatures, using only the tags and manifests that this node has cached.
func (wr *Warmer) storedSignatures(g target) content {
	all := content{sizes: map[oci.Digest]int64{}}
	for _, signature := range wr.knownSignatures(g) {
		if c, _ := readSignature(wr.deps.Store.Manifest, signature); isSmallSignature(c) {
			all.merge(c)
		}
	}
	return all
}

// knownSignatures is like findSignatures, but uses only the tags that this node has cached.
func (wr *Warmer) knownSignatures(g target) []oci.Digest {
	signatures, _ := wr.findSignatures(g, func(subject oci.Digest) (oci.Digest, error) {
		d, _ := wr.deps.Images.LastKnown(g.image.Repository, oci.SignatureTag(subject), false)
		return d, nil
	})
	return signatures
}

// findSignatures returns the signature manifests for g's image and, if it is an index, for each of g's platforms.
// resolve returns the zero digest for a manifest that is not signed. On error, findSignatures returns partial results.
func (wr *Warmer) findSignatures(
	g target, resolve func(subject oci.Digest) (oci.Digest, error),
) (signatures []oci.Digest, _ error) {
	_, raw, err := wr.deps.Store.Manifest(g.image.Digest)
	if err != nil {
		return nil, err
	}
	platforms, _ := choosePlatforms(raw, g.platformList()) // an image without an index has none

	var errs []error
	for _, subject := range append([]oci.Digest{g.image.Digest}, platforms...) {
		d, err := resolve(subject)
		errs = append(errs, err)
		if !d.IsZero() {
			signatures = append(signatures, d)
		}
	}
	return signatures, errors.Join(errs...)
}
