package rollout

import (
	"context"
	"errors"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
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

	return errors.Join(lookupErr, wr.fetchArtifacts(ctx, t, repo, signatures))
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
