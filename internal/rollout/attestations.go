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

// forAttestations returns a target for the attestations of g's image.
//
// Docker 29 pulls each platform's attestation, along with its referrers list and signatures. Other engines do not need
// this content, and a registry or archive may lack it, so a failure to fetch it must not fail a command or raise an
// alarm. Attestations therefore have their own task.
func (g target) forAttestations() target {
	g.attestations = true
	return g
}

// fetchAttestations fetches a task's attestations and their referrers on a best-effort basis.
func (wr *Warmer) fetchAttestations(ctx context.Context, t *task) error {
	g := t.target
	if err := wr.allow(ctx, g); err != nil {
		return err
	}

	// For an imported image, do not contact the upstream for content that was missing from the archive.
	source := wr.deps.Images.Source(ctx, g.image.Repository, g.image.Digest)
	read := wr.fetchedManifests(ctx, source)
	attestations, err := findAttestations(read, g)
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

	c, err := readManifests(read, manifests, nil)
	errs = append(errs, err)
	if g.layers {
		if err := wr.correctSizes(ctx, source, c); err != nil {
			return err
		}
	}

	return errors.Join(append(errs, wr.fetchContent(ctx, t, c))...)
}

// awaitsAttestations reports whether t's image has attestations that this node has not yet tried to fetch.
func (wr *Warmer) awaitsAttestations(t *task) bool {
	if !t.state().content.attested {
		return false
	}
	other := wr.currentTasks()[t.target.forAttestations()]
	if other == nil {
		return true
	}
	s := other.state()
	return !s.done && s.err == nil
}

// findAttestations reads g's image index and returns the attestations for g's platforms.
func findAttestations(read manifestReader, g target) ([]oci.Digest, error) {
	_, raw, err := read(g.image.Digest)
	if err != nil {
		return nil, err
	}
	chosen, _ := choosePlatforms(raw, g.platformList()) // the image's main task reports any error
	found := attestationsOf(raw, chosen)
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
