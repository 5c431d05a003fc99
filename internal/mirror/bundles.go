package mirror

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxBundles limits the bundles of one manifest, because downloading each of them may count as a pull.
const maxBundles = 8

const (
	// bundleTypes is the prefix of the artifact types of Sigstore bundles. It continues with a version.
	bundleTypes = "application/vnd.dev.sigstore.bundle"
	// emptyType is the media type of a bundle's configuration. Some registries, and some clients that maintain the
	// referrers fallback tag, list it as the artifact type.
	emptyType = "application/vnd.oci.empty.v1+json"
	// signPredicate distinguishes cosign's signatures from its attestations.
	signPredicate = "https://sigstore.dev/cosign/sign/v1"
)

// Bundles returns the referrers of the public or shared manifest d that may be Sigstore bundles, in which cosign 3
// stores signatures and attestations. It caches the list of referrers for use during an outage.
func (c Images) Bundles(ctx context.Context, repo oci.Repository, d oci.Digest) ([]oci.Digest, error) {
	k := record.ReferrersKey(repo, d, "") // cosign does not filter the list

	// All hosts that warm an image look for its bundles, and a lookup of the fallback tag may count as a pull.
	last, ok := c.m.names.latest(ctx, k, withoutCredentials)
	if ok && time.Since(last.At()) < timing.HintTTL {
		c.m.names.cacheEntry(ctx, k, last)
		return bundlesIn(last.Body), nil
	}

	e, err := c.m.names.lookUp(ctx, k, withoutCredentials)
	return bundlesIn(e.Body), err
}

// KnownBundles is like Bundles, but uses only the list that this node has cached.
func (c Images) KnownBundles(repo oci.Repository, d oci.Digest) []oci.Digest {
	e, _ := c.m.cache.Get(record.ReferrersKey(repo, d, ""))
	return bundlesIn(e.Body)
}

// bundlesIn parses raw as a list of referrers, and returns up to maxBundles bundles. Signatures come first.
func bundlesIn(raw []byte) []oci.Digest {
	var index struct {
		Manifests []struct {
			Digest       oci.Digest
			ArtifactType string
			Annotations  struct {
				Predicate string `json:"dev.sigstore.bundle.predicateType"`
			}
		}
	}
	_ = json.Unmarshal(raw, &index) // an invalid list has no bundles

	var signatures, others, untyped []oci.Digest
	for _, m := range index.Manifests {
		switch {
		case m.Digest.IsZero():
		case m.Annotations.Predicate == signPredicate:
			signatures = append(signatures, m.Digest)
		case strings.HasPrefix(m.ArtifactType, bundleTypes):
			others = append(others, m.Digest)
		case m.ArtifactType == emptyType, m.ArtifactType == "":
			untyped = append(untyped, m.Digest)
		}
	}

	all := slices.Concat(signatures, others, untyped)
	return all[:min(len(all), maxBundles)]
}
