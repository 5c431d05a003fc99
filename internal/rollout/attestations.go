package rollout

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
)

// maxAttestations limits the number of attestations per target. BuildKit creates one per platform.
const maxAttestations = 64

// fetchAttestations fetches a task's attestations and their referrers. Docker 29 pulls each platform's attestation,
// along with its referrers list and signatures.
func (wr *Warmer) fetchAttestations(ctx context.Context, t *task) error {
	g := t.target
	if err := wr.allow(ctx, g); err != nil {
		return err
	}

	// For an imported image, do not contact the upstream for content that was missing from the archive.
	source := wr.deps.Images.Source(ctx, g.image.Repository, g.image.Digest)
	attestations, err := findAttestations(wr.fetchedManifests(ctx, source), g)
	if err != nil {
		return err
	}

	var errs []error
	manifests := slices.Clone(attestations)
	for _, d := range attestations {
		referrers, err := wr.deps.Images.Referrers(ctx, source, d)
		errs = append(errs, err)
		for _, referrer := range referrers {
			manifests = append(manifests, referrer.Digest)
		}
	}

	return errors.Join(append(errs, wr.fetchArtifacts(ctx, t, source, manifests))...)
}

// findAttestations reads g's image index and returns the attestations for g's builds.
func findAttestations(read manifestReader, g target) ([]oci.Digest, error) {
	_, raw, err := read(g.image.Digest)
	if err != nil {
		return nil, err
	}
	found := attestationsOf(raw, g.builds(raw))
	return found[:min(len(found), maxAttestations)], nil
}

// attestationsOf parses raw as an index and returns the attestations for the given manifests. See "Image attestation
// storage" in the BuildKit documentation.
func attestationsOf(raw []byte, manifests []oci.Digest) (found []oci.Digest) {
	var index struct {
		Manifests []struct {
			Digest      oci.Digest
			Annotations struct {
				Subject string `json:"vnd.docker.reference.digest"`
			}
		}
	}
	_ = json.Unmarshal(raw, &index) // an invalid index has no attestations

	for _, e := range index.Manifests {
		subject, err := oci.ParseDigest(e.Annotations.Subject)
		if err == nil && slices.Contains(manifests, subject) {
			found = append(found, e.Digest)
		}
	}
	return found
}

// isAttestation reports whether m holds in-toto statements instead of a file system.
func isAttestation(m oci.Manifest) bool {
	return len(m.Layers) > 0 && m.Layers[0].MediaType == "application/vnd.in-toto+json"
}
